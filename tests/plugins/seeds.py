"""With `--seeds some`, the tests that generate their cases try about a fifth of them.

This applies to the parameters `seed` and `first_seed`, to Hypothesis, and to generated strict handlers.
Other tests that loop over seeds ask for the fixture `seed_step`.
"""

import os
from collections import defaultdict

import pytest
from hypothesis import is_hypothesis_test, settings

_STEP = 5


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seeds", choices=("all", "some"), default="all", help="how many cases to generate")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("seeds") == "some":
        # With fewer seeds, too few jobs have the outcomes that the tests of strict handlers count.
        os.environ.setdefault("TIDELOG_TEST_STRICT_SEEDS", "6")


@pytest.fixture
def seed_step(pytestconfig: pytest.Config) -> int:
    """The step of a slice of seeds. It is 1 if all of them run."""
    return _STEP if pytestconfig.getoption("seeds") == "some" else 1


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("seeds") == "all":
        return
    seeds, kept, generating = defaultdict(dict), [], set()
    for item in items:
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        seen = seeds[item.path, item.originalname]
        if seen.setdefault(parameters.get("seed", parameters.get("first_seed")), len(seen)) % _STEP == 0:
            kept.append(item)
        if is_hypothesis_test(item.obj):
            generating.add(item.cls or item.function)
    items[:] = kept
    for test in generating:
        name = "settings" if isinstance(test, type) else "_hypothesis_internal_use_settings"
        whole = getattr(test, name)
        setattr(test, name, settings(whole, max_examples=max(whole.max_examples // _STEP, 1)))
