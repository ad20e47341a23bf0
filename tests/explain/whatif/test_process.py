"""The child process of a what-if, with settings that cannot be pickled."""

import pytest

from tidelog import Settings
from tidelog.explain.whatif import process
from tidelog.explain.whatif.question import Question


async def test_the_child_starts_although_the_settings_have_a_lambda_and_a_local_class(tmp_path):
    class ShopSettings(Settings):
        pass

    nowhere = f"postgresql:///shop?host={tmp_path}"
    settings = ShopSettings(log=nowhere, postgres=nowhere, kafka_sasl_token_provider=lambda: "token")
    with pytest.raises(process.NoAnswer, match="The log in Postgres"):
        await process.ask(settings, Question("mail", 0, 1))
