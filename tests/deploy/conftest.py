import pytest
from tests.deploy.containers import Host


@pytest.fixture
def host(tmp_path, postgres_dsn, kafka, request):
    with Host(tmp_path, postgres_dsn, kafka.address) as host:
        yield host
    for running in host.started:  # pytest shows these sections only for a test that has failed
        for stream in ("stdout", "stderr"):
            text = (running.folder / stream).read_text(encoding="utf-8", errors="replace")
            request.node.add_report_section("teardown", f"{stream} of {running.folder.name}", text[-4_000:])
