"""`make programs`: installs the missing programs of the tests, or only those that the arguments name."""

import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.providers.kafka_jars import java
from tests.providers.packages import CACHE, INSTALL_SECONDS, CommandFailed, apt, install, run
from tests.providers.postgres import packaged_programs
from tests.providers.programs import BIN, Missing, chromium, docker_compose, find_program, program


def _extract(package: str, path: str) -> None:
    """Take a program out of a package whose installation would start a service."""
    with tempfile.TemporaryDirectory(dir=CACHE) as name:
        folder = Path(name)
        apt("download", package, "-qq", folder=folder)
        extract = f"dpkg-deb --fsys-tarfile *.deb | tar -x ./{path}"
        run(["sh", "-c", extract], INSTALL_SECONDS, folder)
        (folder / path).rename(BIN / Path(path).name)


def _from_conda_forge(name: str, package: str) -> None:
    """For programs that Debian lacks, or has only in a version that is too old for our files."""
    if find_program("micromamba") is None:
        raise CommandFailed("Install it yourself, or put micromamba on the PATH.")
    run(
        ["micromamba", "create", "-y", "-p", str(CACHE / package), "-c", "conda-forge", package],
        INSTALL_SECONDS,
    )
    (BIN / name).unlink(missing_ok=True)
    (BIN / name).symlink_to(f"../{package}/bin/{name}")


_INSTALLERS: dict[str, Callable[[], None]] = {
    "java": partial(_from_conda_forge, "java", "openjdk"),
    "mvn": partial(install, "maven"),
    **{name: partial(install, name) for name in ("pgbouncer", "curl", "npm", "postgresql")},
    "go": partial(install, "golang-go"),
    "ip": partial(install, "iproute2"),
    "chromium": partial(install, "chromium-headless-shell"),
    "nginx": partial(_extract, "nginx", "usr/sbin/nginx"),
    "promtool": partial(_extract, "prometheus", "usr/bin/promtool"),
    "docker-compose": partial(_from_conda_forge, "docker-compose", "docker-compose"),
    "kubectl": partial(_from_conda_forge, "kubectl", "kubernetes-client"),
    "mysqld": partial(_from_conda_forge, "mysqld", "mysql-server"),
    "actionlint": partial(_from_conda_forge, "actionlint", "actionlint"),
}
_FINDERS = {
    "java": java,
    "chromium": chromium,
    "docker-compose": docker_compose,
    "postgresql": packaged_programs,
}


def main(names: list[str]) -> None:
    if unknown := set(names) - _INSTALLERS.keys():
        sys.exit(f"The tests do not need {min(unknown)}. Choose from {', '.join(_INSTALLERS)}.")
    BIN.mkdir(parents=True, exist_ok=True)
    failures = []
    for name in names or _INSTALLERS:
        try:
            _FINDERS.get(name, partial(program, name))()
        except Missing:
            try:
                _INSTALLERS[name]()
            except CommandFailed as error:
                failures.append(f"The tests need {name}, which could not be installed. {error}")
    sys.exit("\n".join(failures) or None)


if __name__ == "__main__":
    main(sys.argv[1:])
