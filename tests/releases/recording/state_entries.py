"""Collects entries of `tidelog.state` that the release's own tests write.

An entry is kept if it is the first to use one of its fields. So a few dozen have all fields that occur.
"""

import json
import os
import sys
from pathlib import Path

import pytest

from tidelog.core import changelog

_MAX_BYTES = 2_500
_DATA = {"payload", "output", "tags", "add_tags"}


def _used_fields(value, path):
    if isinstance(value, list):
        for item in value:
            yield from _used_fields(item, f"{path}[]")
    elif isinstance(value, dict):
        for name, item in value.items():
            field = f"{path}.{'*' if '/' in name else name}"  # some keys are job ids
            if item not in (None, False, [], {}):
                yield f"{field}={item}" if name in ("type", "state") else field
            if name not in _DATA:
                yield from _used_fields(item, field)


class Collector:
    def __init__(self):
        self.lines = []
        self._seen = set()

    def add(self, change):
        if change.value is None or len(change.value) > _MAX_BYTES:
            return change
        kind = change.key[0] if not change.key[0].isalnum() else "job" if "/" in change.key else "queue"
        used = set(_used_fields(json.loads(change.value), kind))
        if not used <= self._seen:
            self._seen |= used
            self.lines.append(f'{{"key":{json.dumps(change.key)},"value":{change.value.decode()}}}\n')
        return change


def main(target):
    collector = Collector()
    take_changes, position_change = changelog.take_changes, changelog.position_change
    changelog.take_changes = lambda state: list(map(collector.add, take_changes(state)))
    changelog.position_change = lambda *arguments: collector.add(position_change(*arguments))
    os.chdir(os.environ["RELEASE_SOURCE"])
    options = ["-q", "-W", "ignore", "-k", "not postgres and not kafka"]
    if pytest.main([*options, "tests/core", "tests/roles/engine/test_input.py"]):
        raise SystemExit("the release's tests have failed")
    (target / "state.jsonl").write_text("".join(sorted(collector.lines)), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
