"""Kafka without Docker: finds Java, and downloads the jars of the broker into the checkout."""

import hashlib
import re
import shutil
import subprocess
import tempfile
from functools import cache
from pathlib import Path

from tests.providers.packages import CACHE, CommandFailed, alone, run
from tests.providers.programs import BIN, Missing

VERSION = "4.4.0"
JAVA_AT_LEAST = 25
_CACHE = CACHE / "kafka"
_MAVEN_SECONDS = 600

WAYS = (
    f"For a Kafka broker, install Java {JAVA_AT_LEAST} or later with Maven (as root on Debian with "
    'micromamba: make programs ARGS="java mvn"). A local Docker engine runs the broker too, but not the '
    "tools of Kafka."
)


class NoBroker(Exception):
    """No broker can be started. The message says why."""


class KafkaMissing(NoBroker, Missing):
    """This machine cannot run a broker, or cannot download it."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"{cause} {WAYS}")


def jars() -> Path:
    """The folder with the jars of the broker. Maven downloads them once (43 MB). Raises `NoBroker`."""
    return _resolve(Path(__file__).with_name("kafka-pom.xml"))


def mirror_jars() -> Path:
    """The same for MirrorMaker 2, which only long tests need."""
    return _resolve(Path(__file__).with_name("mirror-pom.xml"))


def _resolve(pom: Path) -> Path:
    # The name has a digest of the POM, so that changed dependencies are downloaded again.
    folder = _CACHE / f"{VERSION}-{hashlib.sha256(pom.read_bytes()).hexdigest()[:8]}"
    with alone("maven"):  # two of its processes would write the same files in its repository
        if folder.is_dir():
            return folder
        if shutil.which("mvn") is None:
            raise KafkaMissing("Maven, which downloads the broker, is not on the PATH.")
        _CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=_CACHE) as unfinished:
            libs = Path(unfinished) / "libs"
            options = [f"-DoutputDirectory={libs}", f"-Dkafka.version={VERSION}"]
            options.append(f"-Dmaven.repo.local={_CACHE / 'maven'}")
            fetch = ["mvn", "-q", "-B", "-f", str(pom), "dependency:copy-dependencies", *options]
            try:
                run(fetch, _MAVEN_SECONDS)
            except CommandFailed as error:
                raise KafkaMissing(
                    f"The broker could not be downloaded: {str(error).splitlines()[0]}"
                ) from error
            libs.rename(folder)  # so an interrupted download is never used
    return folder


def java() -> str:
    """The path of a recent enough Java. Raises `NoBroker`."""
    for candidate in ("java", str(BIN / "java")):
        if _java_version(candidate) >= JAVA_AT_LEAST:
            return candidate
    raise KafkaMissing(f"There is no Java {JAVA_AT_LEAST} or later on the PATH.")


def class_archive() -> Path:
    """Where the archive of the broker's classes belongs. It fits only one build of Java, and these jars."""
    digest = hashlib.sha256(_java_build(java()).encode()).hexdigest()[:8]
    return _CACHE / f"{jars().name}-{digest}.jsa"


def _java_version(program: str) -> int:
    """The major version; 0 if it does not run."""
    found = re.search(r'version "(?:1\.)?(\d+)', _java_build(program))
    return int(found[1]) if found else 0


@cache
def _java_build(program: str) -> str:
    if shutil.which(program) is None:
        return ""
    return subprocess.run([program, "-version"], capture_output=True, text=True, check=False).stderr
