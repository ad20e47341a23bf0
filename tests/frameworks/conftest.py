"""One installation with a Django project, for all tests of this folder."""

import asyncio
import shutil
import signal
from pathlib import Path

import pytest
from tests.cli.running import Installation
from tests.providers.postgres import create_database, drop_database


@pytest.fixture(scope="package")
def shop(tmp_path_factory, postgres_server):
    folder = tmp_path_factory.mktemp("django")
    shutil.copy(Path(__file__).with_name("shop.py"), folder)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        dsn = runner.run(create_database(postgres_server))
        installation = Installation(folder, {"SHOP_DATABASE": dsn}).having(
            log=dsn, postgres=dsn, partitions="1"
        )
        with installation.start("up", "shop:app", "--no-monitor", "--metrics", "off") as process:
            process.expect("Tidelog is up")
            yield installation
            process.signal(signal.SIGTERM)
            assert process.end() == 0
            assert "Exception ignored" not in "".join(process.said)
        runner.run(drop_database(postgres_server, dsn))
