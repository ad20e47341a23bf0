from contextlib import ExitStack

import pytest
from tests.handler.durable.shop import StrictShop


@pytest.fixture
async def new_shop():
    """Takes the options of an application."""
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(StrictShop(**options))


@pytest.fixture
def shop(new_shop):
    return new_shop()
