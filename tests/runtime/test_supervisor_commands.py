"""The commands that a supervisor sends for a worker have their new fields only in headers."""

import subprocess
import sys
from unittest.mock import Mock

import orjson
from msgspec import msgpack
from tests.at_work import BOUND
from tests.core.playing import claim, failure, report

from tidelog.roles.worker import pump
from tidelog.roles.worker.driver_port import Outgoing
from tidelog.runtime.supervisor import EXIT_RETIRED
from tidelog_events.codec import encode_command
from tidelog_events.parsing import parse_command, read_object

HANGING_WORKER = """if True:
    import concurrent.futures, sys
    from tidelog.roles.worker.driver.driver import WorkerHangs
    from tidelog.roles.worker.driver_port import Outgoing
    from tidelog.runtime.hard_timeout import exit_if_hanging
    from tidelog_events.parsing import parse_command, read_object

    error, ended = WorkerHangs("it hangs"), concurrent.futures.Future()
    error.reports = [Outgoing("q", "r", parse_command(read_object(sys.stdin.buffer.read())))]
    ended.set_exception(error)
    exit_if_hanging(sys.stdout.fileno(), ended)
"""


def command_of(given):
    return parse_command(read_object(orjson.dumps(given)))


def test_the_repeat_of_a_claim_asks_for_no_extra_jobs():
    plain = claim("q", "w", command_id="c", reply_to="w", max_jobs=2)
    sent = command_of(plain | {"prefetch": 5, "start_within": 0.5})
    scoreboard = Mock()

    pump._note_claims(scoreboard, [Outgoing("q", "c", sent)])  # noqa: SLF001

    [((_, repeat), _)] = scoreboard.put.call_args_list
    assert orjson.loads(repeat).keys().isdisjoint({"prefetch", "start_within"})
    assert parse_command(read_object(repeat)) == command_of(plain)


def test_the_report_of_a_hanging_extra_job_has_its_times_in_headers():
    done = subprocess.run(
        [sys.executable, "-c", HANGING_WORKER],
        input=orjson.dumps(report("w", failure("q/a", waited=0.01, worked=2.5))),
        capture_output=True,
        timeout=BOUND,
        check=False,
    )

    assert (done.returncode, done.stderr) == (EXIT_RETIRED, b"")
    [(queue, value, headers)] = msgpack.decode(done.stdout)
    assert (queue, value) == ("q", encode_command(command_of(report("w", failure("q/a")))))
    assert dict(headers) == {
        "new-fields": b'{"outcomes":[{"waited":0.01}]}',
        "new-fields-13": b'{"worked":[2.5]}',
    }
