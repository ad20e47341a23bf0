"""Durations, times, states and text files, as people write them."""

import pytest

from tidelog.core.replay import BadInput, Replay
from tidelog_events.instants import NotAnInstant, format_instant
from tidelog_events.spellings import parse_duration, parse_state, parse_time
from tidelog_events.states import JobState


@pytest.mark.parametrize(
    ("text", "seconds"),
    {
        "90": 90,
        "1e3": 1_000,
        ".5s": 0.5,
        "250ms": 0.25,
        "5m": 300,
        " 4 min 10 s ": 250,
        "1h30m": 5_400,
        "1.5 hours": 5_400,
        "1w": 604_800,
    }.items(),
)
def test_durations(text, seconds):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "m", "1M", "1y", "1h30", "-5m", "1,5h", "1.2.3s", "1:30", "in 5m"])
def test_a_duration_is_never_guessed(text):
    with pytest.raises(ValueError, match="a duration such as"):
        parse_duration(text)


@pytest.mark.parametrize(
    ("text", "meant"),
    {
        "2027-01-31t08:00:00.25z": "2027-01-31T08:00:00.250000Z",
        "2027-01-31 09:00+01:00": "2027-01-31T08:00:00Z",
        "2027-01-31 09:00:00+01": "2027-01-31T08:00:00Z",
        "2027-01-31 09:00:00 -0530": "2027-01-31T14:30:00Z",
        "2027-01-31": "2027-01-31T00:00:00Z",
    }.items(),
)
def test_times(text, meant):
    assert format_instant(parse_time(text)) == meant


@pytest.mark.parametrize(
    ("text", "message"),
    {
        "2027-01-31 09:00": "without an offset. Add Z",
        "01/02/2027": "not a time such as",
        "2027-02-30": "not a time such as",
        "2027-01-31 25:00Z": "not a time such as",
        "2027-01-31 08:00 CET": "not a time such as",
        "2027-01-31+01:00": "without an offset",
        "1801011200": "not a time such as",
        "0001-01-01 00:00+01:00": "outside the years",
    }.items(),
)
def test_a_time_is_never_guessed(text, message):
    with pytest.raises(NotAnInstant, match=message):
        parse_time(text)


def test_states():
    for state in JobState:
        assert {parse_state(text) for text in (state, state.name, state.name.lower().replace("_", "-"))} == {
            state
        }
    with pytest.raises(ValueError, match=r"'dead' is not a state of a job\. Use Scheduled, "):
        parse_state("dead")


def test_replay_reads_a_script_as_windows_saves_it():
    script = (
        '{"at": "%s", "command": {"type": "enqueue", "wire_name": "Ċé", "job_id": "q/a", "queue": "q"}}\r\n'
    )
    plain = list(Replay().run([(script % "2027-01-31T08:00:00Z").encode()]))
    saved = (script % "2027-01-31 09:00+01:00").encode("utf-8-sig").splitlines(keepends=True)
    assert b'"enqueued"' in plain[0]
    assert list(Replay().run(saved)) == plain


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_replay_refuses_utf_16(encoding):
    with pytest.raises(BadInput, match=r"line 1: the script is not UTF-8\. Save it as UTF-8"):
        list(Replay().run('{"at": 0}\n'.encode(encoding).splitlines(keepends=True)))
