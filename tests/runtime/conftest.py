"""Commands start the roles, so their tests use the same installations."""

import pytest
from tests.cli.conftest import embedded, initialised, installation, running

__all__ = ["embedded", "initialised", "installation", "running"]


@pytest.fixture
def template_dsn(request: pytest.FixtureRequest, template_dsn: str | None) -> str | None:
    """Tests without an `installation` keep the choice of `installed_schemas`."""
    return request.getfixturevalue("initialised") if "installation" in request.fixturenames else template_dsn
