"""The supported version of aiokafka works, and any other gets one sentence."""

import subprocess
import sys
import tomllib
from pathlib import Path

import aiokafka
import pytest
from packaging.requirements import Requirement
from tests.cli.running import Installation

from tidelog.log.kafka.patches.requests import StableOffsetsRequest
from tidelog.log.kafka.versions import SUPPORTED

ROOT = Path(__file__).parents[3]


def test_the_extra_allows_exactly_the_supported_version():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    requirements = map(Requirement, project["optional-dependencies"]["kafka"])
    [allowed] = (each.specifier for each in requirements if each.name == "aiokafka")
    assert tuple(allowed.filter(f"0.{minor}" for minor in range(100))) == (SUPPORTED,)


@pytest.mark.parametrize("version", ["0.14.0", "0.16.0b1", "0.150.0", "1.15.0"])
def test_a_command_names_the_supported_version(version, tmp_path, monkeypatch):
    monkeypatch.setattr(aiokafka, "__version__", version)
    result = Installation(tmp_path).having(log="kafka://127.0.0.1:1").run("init")
    assert result.exit_code == 2
    assert result.stderr == (
        f"tidelog: Tidelog needs aiokafka 0.15, but {version} is installed, so run"
        " `pip install 'aiokafka==0.15.*'`.\n"
    )


def test_faust_names_the_supported_version():
    code = "import aiokafka; aiokafka.__version__ = '0.16.0'; import tidelog.observer.faust"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "Tidelog needs aiokafka 0.15, but 0.16.0 is installed" in done.stderr


def test_tagged_fields_of_a_later_broker_are_skipped():
    request = StableOffsetsRequest("group", "t", []).prepare({9: (0, 9)})
    topic_with_two_tags = "0274 01 02 0003616263 810100"
    response = request.RESPONSE_TYPE.decode(bytes.fromhex(f"00000000 02 {topic_with_two_tags} 000e 00"))
    assert (response.topics[0][:2], response.error_code) == (("t", []), 14)
