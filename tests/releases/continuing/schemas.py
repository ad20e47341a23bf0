"""Upgrades the schemas of a stored installation, and compares them with those of a new one."""

import re

from tests.releases.restored import Site
from tests.releases.test_migrations import LOG, PROJECTION, tables_worked_through
from tests.releases.test_upgraded_schemas import definitions, upgrade

_ADVICE = "If you have changed a functions.sql, add a numbered file, so that installed databases rerun it."


def _with_sorted_columns(found):
    return {
        name: sorted(line.rstrip(",") for line in lines) if "Type: TABLE;" in name else lines
        for name, lines in found.items()
    }


async def check_upgrade(site: Site, new: dict[str, list[str]]) -> None:
    """No upgrade works through an existing table, and it leaves the `definitions` of a `new` database."""
    if not site.release.is_before("0.4.0"):
        for schema in (LOG, PROJECTION):
            found = await tables_worked_through(site.dsn, schema)
            assert found == set(), 'Readers would wait for that. See "Changing SQL" in CONTRIBUTING.md.'
    await upgrade(site.dsn)
    upgraded = await definitions(site.dsn)
    if site.release.version == "0.1.0":  # 0.2.0 has changed their order for new databases
        upgraded, new = map(_with_sorted_columns, (upgraded, new))

    kinds = {re.search(r"Type: ([A-Z ]+)", name)[1] for name in new}
    assert kinds >= {"TABLE", "INDEX", "CONSTRAINT", "FUNCTION", "PROCEDURE", "VIEW", "TRIGGER", "ACL"}
    assert sorted(upgraded) == sorted(new), _ADVICE
    for name, lines in new.items():
        assert upgraded[name] == lines, f"{name} differs. {_ADVICE}"
