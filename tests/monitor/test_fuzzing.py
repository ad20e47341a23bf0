"""Generated requests to every operation of the API, valid and invalid, with the checks of schemathesis."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.monitor.conftest import Site

SECONDS = int(os.environ.get("TIDELOG_TEST_FUZZING_SECONDS", "0"))
"""`make fuzz` sets it. Otherwise each operation gets a few requests."""
SHORT = ["--phases", "fuzzing", "--max-examples", "3"]
LONG = ["--phases", "coverage,fuzzing,stateful", "--max-time", str(SECONDS)]


@pytest.mark.long
def test_generated_requests_find_no_error(site: Site) -> None:
    done = subprocess.run(
        [
            str(Path(sys.executable).with_name("schemathesis")),
            *("--config-file", str(Path(__file__).with_name("schemathesis.toml"))),
            *("run", f"{site.address}/api/v1/openapi.json", "--warnings", "off"),
            *("--header", f"Authorization: Bearer {site.token('fuzzing', 'all')}"),
            *(LONG if SECONDS else SHORT),
        ],
        cwd=site.installation.folder,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
