"""What users install: three packages with their types, SQL and schemas, and nothing else."""

import shutil
import tarfile
import zipfile
from email import message_from_string
from pathlib import Path, PurePosixPath

import pytest
from tests.packaging.tools import BUILD_FILES, ROOT, build

PACKAGES = (
    "events/tidelog_events",
    "projections/tidelog_postgres",
    "projections/tidelog_projections",
    "services/tidelog",
)
SCHEMAS = list((ROOT / "docs/schemas").iterdir())


@pytest.fixture(scope="module")
def sources() -> set[PurePosixPath]:
    """The files of the packages."""
    return {
        PurePosixPath(file.relative_to(ROOT))
        for package in PACKAGES
        for file in (ROOT / package).rglob("*")
        if file.is_file() and "__pycache__" not in file.parts
    }


def test_the_wheel_has_the_packages_and_is_built_from_the_files_of_the_image(
    sources: set[PurePosixPath], tmp_path: Path
) -> None:
    ignored = (ROOT / "deploy/Dockerfile.dockerignore").read_text(encoding="utf-8").split()
    assert ignored == ["*", *(f"!{name}" for name in BUILD_FILES), "**/__pycache__"]
    for name in BUILD_FILES:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(ROOT / name, tmp_path)
    with zipfile.ZipFile(build("wheel", tmp_path, tmp_path / "dist")) as wheel:
        (info,) = {name.split("/")[0] for name in wheel.namelist() if ".dist-info/" in name}
        files = {name for name in wheel.namelist() if not name.startswith(info)}
        metadata = message_from_string(wheel.read(f"{info}/METADATA").decode())
        scripts = wheel.read(f"{info}/entry_points.txt").decode()
        assert f"{info}/licenses/LICENSE" in wheel.namelist()
        schemas = {f"tidelog_events/json_schemas/{file.name}": file.read_bytes() for file in SCHEMAS}
        assert {name: wheel.read(name) for name in schemas} == schemas

    assert {"asyncapi.json", "commands.json"} <= {file.name for file in SCHEMAS}
    files -= schemas.keys()
    assert files == {str(PurePosixPath(*source.parts[1:])) for source in sources}
    assert {PurePosixPath(name).suffix for name in files} == {
        *(".py", ".sql", ".typed"),
        *(".css", ".html", ".js", ".svg", ".txt"),  # the dashboard
    }
    assert {f"{PurePosixPath(package).name}/py.typed" for package in PACKAGES} <= files
    assert (metadata["Name"], metadata["Requires-Python"]) == ("tidelog", ">=3.14")
    assert metadata["License-Expression"] == "Apache-2.0"
    assert "tidelog = tidelog.cli:main" in scripts


def test_the_source_distribution_has_what_builds_the_wheel(
    sources: set[PurePosixPath], tmp_path: Path
) -> None:
    with tarfile.open(build("sdist", ROOT, tmp_path)) as archive:
        names = [PurePosixPath(member.name) for member in archive if member.isfile()]
    files = {PurePosixPath(*name.parts[1:]) for name in names}
    sources = sources | {PurePosixPath(file.relative_to(ROOT)) for file in SCHEMAS}
    assert sources <= files
    others = {file.parts[0] for file in files - sources}
    assert others == {"pyproject.toml", "README.md", "LICENSE", "CHANGELOG.md", "PKG-INFO", ".gitignore"}
