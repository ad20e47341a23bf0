"""What happens on a Python for which rocksdict has no wheel."""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
NEWEST = max(int(each.rpartition(".")[2]) for each in PROJECT["classifiers"] if "Python :: 3." in each)
SUPPORTED = f"Python 3.{NEWEST}"


def run(*command, **options):
    return subprocess.run(command, capture_output=True, text=True, timeout=120, **options)


def required(lines, minor):
    """The requirements that apply on Python 3.`minor`, without their versions."""
    return {
        "+".join([each.name, *each.extras])
        for each in map(Requirement, lines)
        if each.marker is None or each.marker.evaluate({"python_version": f"3.{minor}"})
    }


def test_only_supported_pythons_require_rocksdict():
    assert "rocksdict" in required(PROJECT["dependencies"], NEWEST)
    assert "rocksdict" not in required(PROJECT["dependencies"], NEWEST + 1)


def test_on_a_later_python_pip_misses_rocksdict_for_the_embedded_server_before_it_builds_orjson():
    extras = PROJECT["optional-dependencies"]
    assert "rocksdict" in required(extras["embedded"], NEWEST + 1)
    assert {"orjson", "tidelog+orjson"} & required(PROJECT["dependencies"], NEWEST + 1) == {"tidelog+orjson"}
    assert "orjson" in required(extras["orjson"], NEWEST + 1) & required(PROJECT["dependencies"], NEWEST)


@pytest.mark.parametrize("command", ["engine", "demo"])
def test_without_rocksdict_workers_are_imported_and_an_engine_names_its_pythons(tmp_path, command):
    script = (
        "import sys; sys.modules['rocksdict'] = None\n"
        "import tidelog.testing, tidelog.runtime.worker_role, tidelog.cli; tidelog.cli.main()"
    )
    done = run(sys.executable, "-c", script, command, cwd=tmp_path)
    [line] = done.stderr.splitlines()
    assert done.returncode == 1
    assert SUPPORTED in line


def choice_among(pythons, folder, **settings):
    """What `make venv` says if the PATH has only these Pythons, each with a change to the real one."""
    for name, change in pythons.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(
            f"#!{sys.executable}\nimport ensurepip, sys, sysconfig, venv\n{change}\n"
            f"exec(sys.argv[-1]) if '-c' in sys.argv else sys.exit('chose {name}')"
        )
        (folder / name).chmod(0o700)
    (folder / "rm").symlink_to(shutil.which("rm"))
    settings["PATH"] = f"{folder}:{folder}/system"
    [line] = run(
        shutil.which("bash"), ROOT / "scripts/make-venv", cwd=folder, env=settings
    ).stderr.splitlines()
    return line


@pytest.mark.parametrize("has_supported", [True, False])
def test_make_passes_over_pythons_that_do_not_work(tmp_path, has_supported):
    pythons = {
        "python3": f"sys.version_info = (3, {NEWEST + 1}, 0)",
        f"python3.{NEWEST}": "sys.modules['ensurepip'] = None",
        "python": f"sys.version_info = (3, {NEWEST if has_supported else NEWEST - 1}, 0)",
    }
    assert ("chose python" if has_supported else f"install {SUPPORTED}") in choice_among(pythons, tmp_path)


@pytest.mark.parametrize(
    ("options", "system", "named", "chosen"),
    [
        ("", "python3.14", "", "system/python3.14"),
        ("", "python3.13", "", "python3"),
        ("", "python3.14", "python3", "python3"),
        ("'--enable-optimizations'", "python3.14", "", "python3"),
        ("'--enable-shared' '--prefix=/usr'", "python3.14", "", "python3"),
    ],
)
def test_make_prefers_the_systems_build_to_a_slow_one(tmp_path, options, system, named, chosen):
    first = f"sysconfig.get_config_vars()['CONFIG_ARGS'] = {options!r}; sys.version_info = (3, 14, 0)"
    pythons = {"python3": first, f"system/{system}": ""}
    assert choice_among(pythons, tmp_path, PYTHON=named) == f"chose {chosen}"
