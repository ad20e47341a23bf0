from __future__ import annotations

import pytest
from tests.deploy.containers import Host


@pytest.fixture
def host(tmp_path, postgres_dsn, kafka):
    with Host(tmp_path, postgres_dsn, kafka.address) as host:
        yield host
