"""Runs conformance cases and checks their output (see `tests/cases/README.md`)."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec
from tests.core.case_syntax import lines_of, mismatch, short
from tests.core.case_validation import checks_of, without_repeats
from tests.core.cold import cold_jobs
from tests.core.log_checker import LogChecker, fields_of

from tidelog.core.replay import BadInput, Replay
from tidelog.core.state.retention import Retention
from tidelog_events.codec import decode_transition
from tidelog_events.identity import Partition
from tidelog_events.record import JobRecord
from tidelog_events.wire import WireObject, decode
from tidelog_projections.tables.fold import Changes


def load(folder: Path) -> list[WireObject]:
    """The cases of all files of a folder."""
    texts = (file.read_bytes() for file in sorted(folder.glob("*.json")))
    cases = [case for text in texts for case in json.loads(text, object_pairs_hook=without_repeats)]
    assert len({case["id"] for case in cases}) == len(cases), "an id is used twice"
    return cases


@dataclass(frozen=True)
class Output:
    """What `tidelog replay` prints. `error` is the message for invalid input."""

    printed: list[bytes]
    error: str | None

    @cached_property
    def lines(self) -> list[WireObject]:
        return [json.loads(line) for line in self.printed]

    def of(self, kind: str) -> list[WireObject]:
        """The contents of the lines of a kind."""
        return [line[kind] for line in self.lines if kind in line]

    def fitting(self, pattern: WireObject) -> list[WireObject]:
        """The lines that fit a pattern."""
        return [line for line in self.lines if _fits(pattern, line)]


def run(case: WireObject) -> None:
    """Run a case. Raises an `AssertionError` with the first check that fails, or `BadCase`."""
    checks = checks_of(case)
    script = [line.encode() for line in lines_of(case["script"])]
    options = case.get("args", ["--partitions", "1"])
    partitions = int(options[1])
    output = _replay(script, partitions)
    _check_log(output, partitions)
    with cold_jobs():
        assert _replay(script, partitions) == output, "no decision depends on where a job is"
    if case.get("twice"):
        _check_other_process(options, script, output)
    alternatives = checks.pop("any_of", [{}])
    faults = [_fault({**checks, **alternative}, output) for alternative in alternatives]
    assert None in faults, " | ".join(filter(None, faults))


def _replay(script: list[bytes], partitions: int) -> Output:
    """Do what the command does, which takes much longer to start."""
    replay = Replay(partitions)
    printed: list[bytes] = []
    try:
        for line in replay.run(script):
            printed.append(line)  # noqa: PERF402  keeps the lines before an error
    except BadInput as error:
        return Output(printed, str(error))
    return Output([*printed, *replay.records()], None)


def _check_log(output: Output, partitions: int) -> None:
    """The rules that hold for every log."""
    kinds = [next(iter(line)) for line in output.lines]
    assert kinds == sorted(kinds, key="job".__eq__), "the records come last"
    ids = [record["job_id"] for record in output.of("job")]
    assert ids == sorted(ids)
    logs = [
        LogChecker(Retention(), Partition(number), partitions, schedules=None) for number in range(partitions)
    ]
    records = {}
    for line in output.printed:
        ((kind, raw),) = msgspec.json.decode(line, type=dict[str, msgspec.Raw]).items()
        if kind == "transition":
            event = decode_transition(bytes(raw))
            assert event is not None
            logs[event.partition].see(event)
        elif kind == "job":
            record = decode(JobRecord, bytes(raw))
            records[record.job_id] = fields_of(record)
    if output.error is None:
        jobs = (job.record for log in logs for job in log.jobs.values())
        assert records == {job.job_id: fields_of(job) for job in jobs}


def _check_other_process(options: list[str], script: list[bytes], output: Output) -> None:
    """The output must not depend on the order of sets, which differs between processes."""
    done = subprocess.run(
        [sys.executable, "-m", "tidelog", "replay", "-", "--state", *options],
        input=b"\n".join(script),
        capture_output=True,
        timeout=60,
        check=True,
        env={**os.environ, "PYTHONHASHSEED": "1"},
    )
    assert done.stdout.splitlines() == output.printed


def _fault(checks: WireObject, output: Output) -> str | None:
    """The first check that fails, and why."""
    if (output.error is not None) is not (checks.get("exit") == 2):
        return f"error: {output.error}"
    for text in checks.get("stderr_contains", []):
        if text not in str(output.error):
            return f"the error does not contain {text!r}: {output.error}"
    for kind in ("transition", "reply"):
        found = iter(output.of(kind))
        for pattern in [pattern[kind] for pattern in checks.get("expect", []) if kind in pattern]:
            if not any(mismatch(pattern, each) is None for each in found):
                return _missing(kind, pattern, output)
    lines = iter(output.lines)
    for pattern in checks.get("order", []):
        if not any(_fits(pattern, line) for line in lines):
            return f"not in this order: {short(pattern)}"
    fault = _fault_in_projection(checks["audit"], output) if "audit" in checks else None
    return fault or _fault_in_any_order(checks, output) or _fault_of_jobs(checks, output)


def _fault_in_projection(audit: list[list[str]], output: Output) -> str | None:
    changes = Changes({})
    for event in output.of("transition"):
        changes.add(decode_transition(msgspec.json.encode(event)))
    records = (decode(JobRecord, msgspec.json.encode(record)) for record in output.of("job"))
    folded = {job_id: fields_of(row.record) for job_id, row in changes.jobs.items() if row.record}
    if folded != {record.job_id: fields_of(record) for record in records}:
        return f"the projector has other records: {folded}"
    rows = [[row.action, row.target, row.result] for row in changes.audit]
    return None if rows == audit else f"audit: expected {short(audit)}, got {short(rows)}"


def _fits(pattern: WireObject, line: WireObject) -> bool:
    return line.keys() == pattern.keys() and not mismatch(pattern, line)


def _fault_in_any_order(checks: WireObject, output: Output) -> str | None:
    for pattern in checks.get("contains", []):
        if not output.fitting(pattern):
            ((kind, content),) = pattern.items()
            return _missing(kind, content, output)
    for pattern in checks.get("never", []):
        if unwanted := output.fitting(pattern):
            return f"unexpected line: {short(unwanted[0])}"
    for pattern, count in checks.get("count", []):
        if len(output.fitting(pattern)) != count:
            return f"{len(output.fitting(pattern))} lines fit {short(pattern)}, expected {count}"
    return None


def _fault_of_jobs(checks: WireObject, output: Output) -> str | None:
    for job_id, expected in checks.get("history", {}).items():
        history = [
            [event["type"], event["state"], event["attempt"]]
            for event in output.of("transition")
            if event.get("job_id") == job_id and "ordinal" in event
        ]
        if history != expected:
            return f"history of {job_id}: expected {short(expected)}, got {short(history)}"
    records = {record["job_id"]: record for record in output.of("job")}
    for job_id, pattern in checks.get("state", {}).items():
        if fault := mismatch(pattern, records.get(job_id), job_id):
            return fault
    unexpected = records.keys() & set(checks.get("absent", []))
    return f"unexpected jobs: {sorted(unexpected)}" if unexpected else None


def _missing(kind: str, pattern: Any, output: Output) -> str:
    """Compare the pattern with a line about the same command or job, which is probably the right one."""
    about = {key: pattern[key] for key in ("type", "job_id", "command_id") if key in pattern}
    similar = [each for each in output.of(kind) if mismatch(about, each) is None]
    hint = mismatch(pattern, similar[0]) or "not in this order" if similar else "nothing similar"
    return f"no {kind} fits {short(pattern)}: {hint}"
