"""Each command that `why` or a terminal cause suggests is run as printed, and the job then ends rightly.

Each enabled button of a job's page is pressed too, and must do what its question has said.

Every case has a queue of its own, and asks about the job with the key `job` unless it says otherwise.
"""

import ast
import html
import json
import re
import shlex
import shutil
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest.mock import patch

import pytest
from tests.cli.running import Installation
from tests.monitor.conftest import Site
from tests.providers.waiting import wait_until
from typer.testing import CliRunner

import tidelog.explain.why
from tidelog import App, Settings, Signal
from tidelog.client.building.checking import check_command
from tidelog.encryption import Encryption, Keys
from tidelog_events.commands import Claim, RecordStep, Report

PLACEHOLDERS = {"JSON": "true", "N": "9", "N/min": "900/min", "MODULE:APP": "shop:app"}
ROLES = ("worker", "engine", "projector")


class Queue:
    """A queue of the installation, and what an operator can do to it."""

    def __init__(self, installation, name, settings, client, stack):
        self.settings = settings
        self.installation, self.name, self.client, self.stack = installation, name, client, stack
        self.worker = None

    def id(self, key="job"):
        return f"{self.name}/{key}"

    def run(self, line):
        words = [PLACEHOLDERS.get(word, word) for word in shlex.split(line.replace("Q", self.name))]
        if words[0] in ROLES:
            return self.stack.enter_context(self.installation.start(*words))
        result = self.installation.run(*words)
        assert result.exit_code == 0, (line, result.output)
        return result.stdout

    def typed(self, command, key="job"):
        """Run a command as on a terminal."""
        with CliRunner().isolation():
            stream = type(sys.stderr)
        with patch.object(stream, "isatty", return_value=True):
            return self.installation.run(command, self.id(key))

    def enqueue(self, wire_name, payload=None, key="job", **options):
        return self.client.enqueue(wire_name, payload, queue=self.name, key=key, **options)

    def until(self, state, key="job"):
        wait_until(lambda: (job := self.client.get(self.id(key))) and job.state == state)

    def until_waiting(self, key="job"):
        wait_until(lambda: (job := self.client.get(self.id(key))) and job.wait)

    def fix(self):
        (self.installation.folder / f"fixed-{self.name}").touch()

    def deploy(self, *variables):
        """Replace the queue's own worker."""
        if self.worker is not None:
            self.worker.signal(signal.SIGTERM)
            assert self.worker.end() == 0
        changes = {f"TESTS_{name}": "1" for name in variables}
        release = replace(self.installation, variables={**self.installation.variables, **changes})
        command = ("worker", "shop:app", "--queues", self.name, "--quarantine-after", "0")
        self.worker = self.stack.enter_context(release.start(*command))

    @property
    def effects(self):
        path = self.installation.folder / f"effects-{self.name}"
        return path.read_text().strip() if path.exists() else ""


@dataclass
class Case:
    """`Q` stands for the queue.

    Attributes:
        begin: brings about the state.
        says: a part of the answer, for which the test waits.
        suggests: all commands of the answer. One that begins with `-` is an alternative, and is not run.
        fix: what the operator does before the commands, apart from repairing the handlers.
        then: further commands that the sentence asks for in words.
        ends: the final state of some jobs, by their keys. `*` is the copy that `rerun` has made.
        effects: what the handlers have done in the end.
        has_worker: whether the installation's worker serves the queue.
    """

    begin: Callable[[Queue], object]
    says: str
    suggests: list[str]
    asked: str = "job"
    fix: Callable[[Queue], object] = lambda _: None
    then: list[str] = field(default_factory=list)
    ends: dict[str, str] = field(default_factory=lambda: {"job": "Succeeded"})
    effects: str | None = None
    has_worker: bool = True


def limited(setting, **options):
    def begin(q):
        q.run(setting)
        q.enqueue("holds", key="holder", **options)
        q.until("Leased", "holder")
        q.enqueue("ok", **options)

    return begin


def wrong_signal(q):
    q.enqueue("approves")
    q.until_waiting()
    q.run("signal-job Q/job approval")


def stopped_key(q):
    q.enqueue("breaks", key="first", order_key="k")
    q.enqueue("ok", order_key="k")


def failed_parent(q, **options):
    q.enqueue("ok", parents=[q.enqueue("breaks", key="parent", **options)], **options)


def batch_cycle(q):
    q.enqueue("ok", batch=True, mode="OnAnyTerminal")
    q.enqueue("ok", key="member", parents=[q.enqueue("ok", key="after", parents=[q.id()])], member_of=q.id())


def refused_member(q):
    q.enqueue("ok", key="taken")
    q.enqueue("ok", batch=True)
    q.client.send("ok", queue=q.name, key="taken", member_of=q.id())
    q.client.close_batch(q.id())


def call_cycle(q):
    for key, other in (("job", "other"), ("other", "job")):
        q.enqueue("locks", {"other": other}, key=key, order_key=key)
    for key in ("job", "other"):
        q.run(f"signal-job Q/{key} go")


def undone_by_an_exception(q):
    q.deploy()
    q.enqueue("undoes")
    q.until("DeadLettered")
    q.fix()
    q.deploy("DEPLOYED")
    q.run("requeue Q/job")


def unguarded(q):
    q.deploy()
    q.enqueue("grows")
    q.until_waiting()
    q.deploy("DEPLOYED")
    q.run("reschedule Q/job")


def converted(q):
    """In 0.11.0, the handler had a `JobContext`, and it has cancelled its step with asyncio."""
    lease = {"job_id": q.enqueue("converted"), "attempt": 1}
    failure = {"name": "failed#1:card", "value": {"step": "card", "cancelled": {"timeout": None}}}
    q.client.execute(check_command(Claim, worker_id="old", queue=q.name))
    q.client.execute(check_command(RecordStep, worker_id="old", **lease, **failure))
    q.client.execute(check_command(Report, worker_id="old", outcomes=[{"outcome": "Returned", **lease}]))
    q.deploy()


def wrong_signal_between_tries(q):
    q.enqueue("approves-later")
    q.until_waiting()
    q.run("signal-job Q/job approval")
    q.run("signal-job Q/job other")
    q.fix()
    q.run("reschedule Q/job")


def wrong_signal_to_a_child(q):
    q.enqueue("calls", {"path": ["approves"]})
    q.until_waiting("child-1")
    q.run("signal-job Q/child-1 approval")


def encrypting(q):
    return closing(App(q.settings, encryption=Encryption(Keys({"one": bytes(range(32))}))).sync_client())


def encrypted(q):
    with encrypting(q) as client:
        client.enqueue("approves", queue=q.name, key="job")
    q.deploy("ENCRYPTED")


def erased(q):
    with encrypting(q) as client:
        client.enqueue("ok", queue=q.name, key="job", data_key="ann")
        client.erase("ann", actor="desk")
    q.deploy("ENCRYPTED")


def cancelled_trip(q, trouble):
    q.enqueue("trip", {"trouble": trouble})
    q.until_waiting()
    assert "undos run in this order" in q.typed("cancel").stderr


def cancelled_tour(q):
    q.enqueue("tour")
    q.until_waiting("child")
    assert "Finished work is not undone: 'visa'." in q.typed("cancel").stderr
    q.until("DeadLettered", "child")
    assert "being retried" not in q.run("steps Q/job")


def failed_child_of_a_stopped_undo(q):
    q.enqueue("pays")
    q.until("Cancelled", "child")
    q.until("DeadLettered")


def requeue_undo(q):
    key = q.client.steps(q.id())[-1].child_id.partition("/")[2]
    assert f"`tidelog requeue {q.id()}`" in q.run(f"why Q/{key}")
    assert "needs its own requeue" in q.typed("requeue", key).stderr
    q.until("Succeeded", key)


def wake_undo(q):
    assert "is undoing" in (shown := q.installation.run("steps", q.id())).stderr
    assert re.search(r"on-cancel:hotel +undo +recorded.*\npaid +signal +unfinished", shown.stdout)
    child = q.client.steps(q.id())[-1].child_id
    q.until_waiting(child.partition("/")[2])
    assert "because they are undos" in q.installation.run("cancel", "--queue", q.name, "--dry-run").stderr
    q.client.reschedule(child)


def erased_trip(q):
    q.deploy("ENCRYPTED")
    with encrypting(q) as client:
        client.enqueue("trip", queue=q.name, key="job", data_key="bob")
        q.until("DeadLettered")
        assert "dealt with the failure: 'hotel'" in q.run("why Q/job")
        client.erase("bob", actor="desk")
    q.deploy("ENCRYPTED")
    q.run("cancel Q/job")


APPROVE = "signal-job Q/job approval --payload JSON"
NOW, TRACEBACK, REQUEUE = "reschedule Q/job", "job Q/job", "requeue Q/job"
UNDONE = {"ends": {"job": "Cancelled"}, "effects": "flight unhotel unflight"}
CASES = {
    "signal": Case(lambda q: q.enqueue("approves"), "waits for the signal", [APPROVE], effects="ask ship"),
    "wrong-signal": Case(
        wrong_signal,
        "To send another signal",
        [f"-{REQUEUE}", f"{REQUEUE} --from-step approval"],
        then=[APPROVE],
        effects="ask ship",
    ),
    "early-signal": Case(
        wrong_signal_between_tries,
        "drops the records of 'approval', 'other', 'ask', so they may be repeated.",
        [f"-{REQUEUE}", f"{REQUEUE} --from-step approval"],
        then=[APPROVE],
    ),
    "child-signal": Case(
        wrong_signal_to_a_child,
        "Its callers up to",
        [f"-{REQUEUE}", "requeue Q/child-1 --from-step approval", REQUEUE],
        asked="child-1",
        then=["signal-job Q/child-1 approval --payload JSON"],
        effects="before-1 ask ship",
    ),
    "encrypted-signal": Case(encrypted, "in plain text", [APPROVE], effects="ask ship", has_worker=False),
    "late-signal": Case(
        lambda q: q.enqueue("approves", {"patient": False}),
        "To wait for the signal again",
        [TRACEBACK, f"-{REQUEUE}", f"{REQUEUE} --from-step approval"],
        then=[APPROVE],
        effects="ask ship",
    ),
    "gate": Case(
        lambda q: q.enqueue("ok", signal=Signal("paid")), "Waiting for the signal", ["signal paid --queue Q"]
    ),
    "snooze": Case(lambda q: q.enqueue("snoozes"), "has snoozed", [NOW]),
    "sleeps": Case(lambda q: q.enqueue("sleeps"), "sleeps in 'late'", [NOW]),
    "step": Case(
        lambda q: q.enqueue("retries"), "The step 'ship' failed at try 1: ConnectionError: offline", [NOW]
    ),
    "call": Case(
        lambda q: q.enqueue("calls", {"path": ["snoozes"], "timeout": 3_600}),
        "The call 'child' times out",
        ["why Q/child-1"],
        fix=lambda q: q.until_waiting("child-1"),
        then=["reschedule Q/child-1"],
    ),
    "paused-job": Case(
        lambda q: (q.enqueue("ok", delay=3_600), q.run("pause Q/job"), q.run(NOW)),
        "The job was paused",
        ["resume Q/job"],
    ),
    "paused-queue": Case(lambda q: (q.run("pause Q"), q.enqueue("ok")), "was paused", ["resume Q"]),
    "limit": Case(limited("limit Q 1"), "concurrency limit", ["limit Q N"]),
    "key-limit": Case(
        limited("limit Q 1 --per-key", concurrency_key="k"), "allows 1", ["limit Q N --per-key"]
    ),
    "rate": Case(limited("rate Q 1/h"), "has a rate of 1/h", ["rate Q N/min"]),
    "key-rate": Case(
        limited("rate Q 1/h --per-key", concurrency_key="k"), "has a rate of 1/h", ["rate Q N/min --per-key"]
    ),
    "paused-key": Case(
        lambda q: (q.run("keys Q --key k --pause"), q.enqueue("ok", concurrency_key="k")),
        "was paused in queue",
        ["keys Q --key k --resume"],
    ),
    "suspended-key": Case(
        lambda q: (q.run("keys --all-queues --key s --pause"), q.enqueue("ok", concurrency_key="s")),
        "was paused in all queues",
        ["keys --all-queues --key s --resume"],
    ),
    "own-limit": Case(
        limited("keys Q --key k --limit 1", concurrency_key="k"), "own limit", ["keys Q --key k --limit N"]
    ),
    "own-rate": Case(
        limited("keys Q --key k --rate 1/h", concurrency_key="k"), "own rate", ["keys Q --key k --rate N/min"]
    ),
    "no-worker": Case(
        lambda q: q.enqueue("ok"), "No worker serves", ["worker MODULE:APP --queues Q"], has_worker=False
    ),
    "dead": Case(lambda q: q.enqueue("breaks"), "To run it again", [TRACEBACK, REQUEUE]),
    "quarantined": Case(
        lambda q: (q.deploy(), q.enqueue("new")),
        "Deploy a worker",
        [REQUEUE],
        fix=lambda q: q.deploy("DEPLOYED"),
        has_worker=False,
    ),
    "erased": Case(erased, "No worker can read it", ["purge Q/job"], ends={"job": None}, has_worker=False),
    "in-order": Case(
        stopped_key,
        "is stopped",
        ["requeue Q/first", "-skip Q/first"],
        ends={"first": "Succeeded", "job": "Succeeded"},
    ),
    "skip": Case(
        stopped_key,
        "is stopped",
        ["-requeue Q/first", "skip Q/first"],
        ends={"first": "DeadLettered", "job": "Succeeded"},
    ),
    "revive": Case(
        failed_parent, "To run it after all", ["revive Q/job"], fix=lambda q: q.run("requeue Q/parent")
    ),
    "workflow": Case(
        lambda q: failed_parent(q, workflow_id=q.name),
        "whole workflow",
        ["-revive Q/job", "workflow Q --repair"],
    ),
    "open-batch": Case(lambda q: q.enqueue("ok", batch=True), "The batch is open", ["batch Q/job --close"]),
    "batch-cycle": Case(batch_cycle, "To break the cycle", ["cancel Q/member"], then=["batch Q/job --close"]),
    "refused-member": Case(
        refused_member,
        "shows a member that was refused or cancelled by hand, start a new batch",
        ["-revive Q/job", "jobs --batch Q/job --state Cancelled"],
        ends={"job": "Cancelled"},
    ),
    "call-cycle": Case(call_cycle, "This is a cycle", ["why *", "cancel *"], ends={}),
    "saga": Case(
        lambda q: q.enqueue("saga"),
        "If all its earlier work was undone, start over: `tidelog rerun Q/job`. The copy repeats every step",
        [TRACEBACK, f"-{REQUEUE} --retry-failed", "rerun Q/job"],
        ends={"*": "Succeeded"},
        effects="charge refund charge",
    ),
    "reported": Case(
        lambda q: q.enqueue("ships", {"reports": True}),
        "If no work was undone or replaced by 'ticket', run the failed step again",
        [TRACEBACK, f"{REQUEUE} --retry-failed", "-rerun Q/job"],
        effects="charge ticket ship",
    ),
    "expired-saga": Case(
        lambda q: q.enqueue("expires"),
        "only if no work was undone or replaced by 'refund'",
        [TRACEBACK, f"-{REQUEUE}", f"-{REQUEUE} --from-step approval", "rerun Q/job"],
        ends={"*": "DeadLettered"},
        effects="charge refund charge refund",
    ),
    "forward": Case(
        lambda q: q.enqueue("trip"), "To go forward", [TRACEBACK, REQUEUE, "-cancel Q/job"], effects="flight"
    ),
    "back": Case(
        lambda q: q.enqueue("trip"), "To go back", [TRACEBACK, f"-{REQUEUE}", "cancel Q/job"], **UNDONE
    ),
    "failed-undo": Case(
        lambda q: cancelled_trip(q, "fails"), "its undo 'hotel' has failed", ["why *", REQUEUE], **UNDONE
    ),
    "only-the-undo": Case(
        lambda q: cancelled_trip(q, "fails"), "has failed", ["why *", REQUEUE], fix=requeue_undo, **UNDONE
    ),
    "given-up-child": Case(
        failed_child_of_a_stopped_undo,
        "'card' of Q/job (DeadLettered)",
        [],
        asked="child",
        then=[REQUEUE],
        ends={"job": "Cancelled", "child": "Cancelled"},
        effects="uncard",
    ),
    "failed-child": Case(
        lambda q: q.enqueue("tour", {"trouble": ""}),
        "Children that have not succeeded are cancelled first.",
        ["why Q/child", f"-{REQUEUE}", "cancel Q/job"],
        ends={"job": "Cancelled"},
        effects="flight unhotel unflight unguide",
    ),
    "undo-first": Case(
        lambda q: q.enqueue("reports"),
        "DeadLettered",
        [TRACEBACK, f"-{REQUEUE} --retry-failed", "cancel Q/job"],
        ends={"job": "Cancelled"},
        effects="charge ticket uncharge",
    ),
    "pinned-signal": Case(
        lambda q: q.enqueue("pinned", {"is_final": False}),
        "DeadLettered",
        [TRACEBACK, f"-{REQUEUE}", "cancel Q/job"],
        ends={"job": "Cancelled"},
        effects="charge uncharge",
    ),
    "final-signal": Case(
        lambda q: q.enqueue("pinned", {"is_final": True}),
        "DeadLettered",
        [TRACEBACK, f"-{REQUEUE}", "rerun Q/job"],
        ends={"*": "DeadLettered"},
        effects="charge charge",
    ),
    "undoing": Case(
        lambda q: cancelled_trip(q, "slow"),
        "left, in this order: 'hotel', 'flight'. The handler waits for 1 call",
        ["why *"],
        fix=wake_undo,
        **UNDONE,
    ),
    "stuck-child": Case(
        cancelled_tour,
        "must be repaired or purged first: 'trip'",
        ["why Q/child"],
        then=["requeue Q/child"],
        ends={"job": "Cancelled"},
        effects="flight unhotel unflight unguide",
    ),
    "erased-undos": Case(
        erased_trip,
        "These undos never run: 'hotel', 'flight'.",
        ["purge Q/job --drop-undos"],
        ends={"job": None},
        effects="flight",
        has_worker=False,
    ),
    "called-saga": Case(
        lambda q: q.enqueue("calls", {"path": ["calls", "saga"]}),
        "up to Q/job have failed because of it",
        [
            "job Q/child-1",
            "-requeue Q/child-1 --retry-failed",
            f"-{REQUEUE}",
            "requeue Q/child-2 --from-step child",
            REQUEUE,
        ],
        asked="child-1",
        effects="before-2 before-1 charge refund charge",
    ),
    "caller": Case(
        lambda q: q.enqueue("calls", {"path": ["breaks"], "race": True}),
        "Failed calls: 'child' (Q/child-1, DeadLettered). Next",
        ["why Q/child-1", REQUEUE],
        effects="before-1",
    ),
    "child": Case(
        lambda q: q.enqueue("calls", {"path": ["calls", "breaks"]}),
        "up to Q/job",
        ["job Q/child-1", REQUEUE],
        asked="child-1",
        effects="before-2 before-1",
    ),
    "left-child": Case(
        lambda q: (q.enqueue("falls-back"), q.until("Succeeded")),
        "may have gone on",
        ["job Q/child", "requeue Q/child"],
        asked="child",
        ends={"child": "Succeeded"},
    ),
    "undone": Case(
        undone_by_an_exception,
        "If that step has undone work, only a rerun can start over",
        [TRACEBACK, f"-{REQUEUE}", "rerun Q/job"],
        ends={"*": "Succeeded"},
        effects="charge refund charge ship",
        has_worker=False,
    ),
    "unguarded": Case(
        unguarded,
        "To go forward",
        [TRACEBACK, REQUEUE, "-cancel Q/job"],
        fix=lambda q: q.deploy("DEPLOYED", "GUARDED"),
        effects="charge pay",
        has_worker=False,
    ),
    "converted": Case(
        converted,
        "Let a worker of release 0.11.0 finish the job",
        [REQUEUE],
        ends={"job": "Quarantined"},
        effects="",
        has_worker=False,
    ),
}

# For each job: its type, payload and state. For each of its buttons: a part of the question, the state of the
# job or its copy afterwards, and all effects. The name of a step stands for the button in its row.
PAGES = {
    "plain": ("ships", None, "DeadLettered", {
        "Requeue": ("Finished work does not run again: 'charge'.", "Succeeded", "charge ship"),
        "Rerun": ("That includes 'charge'.", "Succeeded", "charge charge ship"),
        "charge": ("drops the records of 'charge', 'pack',", "Succeeded", "charge charge ship"),
        "pack": ("drops the records of 'pack',", "Succeeded", "charge ship"),
    }),
    "refunded": ("saga", None, "DeadLettered", {
        "Retry failed steps": ("no work was undone or replaced by 'refund'", "Succeeded", "charge refund"),
        "Rerun": ("only if all its earlier work was undone", "Succeeded", "charge refund charge"),
    }),
    "ticket": ("ships", {"reports": True}, "DeadLettered", {
        "Retry failed steps": ("Failed work runs again: 'pack'.", "Succeeded", "charge ticket ship"),
        "Rerun": ("That includes 'charge'.", "Succeeded", "charge ticket charge ship"),
    }),
    "trip": ("trip", None, "DeadLettered", {
        "Requeue": ("Finished work does not run again: 'flight'.", "Succeeded", "flight"),
        "Cancel and undo": ("Cancelled: 'hotel', 'flight'.", "Cancelled", "flight unhotel unflight"),
        "hotel": ("drops the records of 'hotel',", "Succeeded", "flight"),
    }),
    "asleep": ("escrow", None, "Scheduled", {
        "Run now": ("ends the sleep 'returns'", "Succeeded", "charge pay"),
        "Pause": ("", "Scheduled", "charge"),
        "Cancel": ("Finished work is not undone: 'charge'.", "Cancelled", "charge"),
    }),
}  # fmt: skip
PRESSES = {f"{name}-{label.replace(' ', '-')}": (name, label) for name in PAGES for label in PAGES[name][-1]}
OTHER_QUEUES = ("bulk", "said", "script", "trips", "failing")


@contextmanager
def opened(installation, name):
    settings = Settings(
        **{name: installation.variables[f"TIDELOG_{name.upper()}"] for name in ("log", "postgres")}
    )
    with ExitStack() as stack, closing(App(settings).sync_client()) as client:
        yield Queue(installation, name, settings, client, stack)


def installed(folder):
    installation = Installation.at(folder)
    shutil.copy(Path(__file__).with_name("advised.py"), folder / "shop.py")
    return installation


@pytest.fixture(scope="module")
def site(own_postgres):
    with own_postgres() as folder:
        installation = installed(folder).having(monitor_access=f"{folder}/monitor.toml")
        queues = [*(name for name, case in CASES.items() if case.has_worker), *PRESSES, *OTHER_QUEUES]
        slots = 2 * len(queues)  # with fewer free slots than queues, a worker polls all the time
        options = [f"--queues={','.join(queues)}", f"--concurrency={slots}"]
        options += ["--quarantine-after=0", "--grace-seconds=0"]
        with installation.start("up", "shop:app", *options) as process:
            yield Site(installation, process.expect("Dashboard: ").split()[1].partition("/sign-in")[0])


@pytest.fixture
def installation(site):
    return site.installation


@pytest.fixture(scope="module")
def browser(site):
    with site.browser() as signed_in:
        yield signed_in


def suggestions(q, key, says):
    """Wait for an answer, and return its commands."""

    def answer():
        return " ".join(
            each["sentence"]
            for each in json.loads(q.installation.run("why", q.id(key), "--json").stdout)["reasons"]
        )

    wait_until(lambda: says.replace("Q", q.name) in answer())
    return re.findall(r"`tidelog ([^`]*)`", answer())


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.long] * (name == "erased-undos")) for name in CASES]
)
def test_the_job_ends_rightly_after_the_suggested_commands(installation, name):
    case = CASES[name]
    with opened(installation, name) as q:
        case.begin(q)
        commands = suggestions(q, case.asked, case.says)
        expected = [
            re.escape(each.lstrip("-").replace("Q", name)).replace(r"\*", r"\S+") for each in case.suggests
        ]
        assert len(commands) == len(expected), commands
        assert all(map(re.fullmatch, expected, commands, strict=True)), commands
        q.fix()
        case.fix(q)
        chosen = [command for command, each in zip(commands, case.suggests, strict=True) if each[0] != "-"]
        outputs = [q.run(command) for command in (*chosen, *case.then)]
        for key, state in case.ends.items():
            if state is None:
                wait_until(lambda key=key: q.client.get(q.id(key)) is None)
            else:
                q.until(state, outputs[-1].strip().partition("/")[2] if key == "*" else key)
        if name == "call-cycle":
            states = lambda: {q.client.get(q.id(key)).state for key in ("job", "other")}  # noqa: E731
            wait_until(lambda: states() == {"Cancelled", "Succeeded"})
        assert case.effects in (None, q.effects)


def buttons(page):
    """The address, the question and the fields of each enabled button."""
    found = {}
    forms = r'<form method="post" action="([^"]*)"(?: data-confirm="([^"]*)")? id="[^"]*">(.*?)</form>'
    for address, question, body in re.findall(forms, page.partition("<main")[2], re.DOTALL):
        fields = dict(re.findall(r'name="([^"]*)" value="([^"]*)"', body))
        if label := re.search("<button>(.*)</button>", body):
            found[fields.get("from_step", label[1]).rpartition(":")[2]] = (
                address,
                html.unescape(question),
                fields,
            )
    return found


@pytest.mark.parametrize("name", PRESSES)
def test_each_enabled_button_does_what_it_has_said(installation, browser, name):
    page, label = PRESSES[name]
    wire_name, payload, state, expected = PAGES[page]
    says, end, effects = expected[label]
    with opened(installation, name) as q:
        q.enqueue(wire_name, payload)
        q.until_waiting() if state == "Scheduled" else q.until(state)
        shown = browser.get(f"/jobs/{q.id()}").text
        assert buttons(shown).keys() == expected.keys()
        assert re.findall('id="(why|steps|traceback)"', shown)[:2] == ["why", "steps"]
        address, question, fields = buttons(shown)[label]
        assert says in question
        q.fix()
        after = browser.post(address, data=fields).raise_for_status()
        q.until(end, after.url.path.rpartition("/")[2] if label == "Rerun" else "job")
        assert q.effects == effects


def test_commands_say_what_they_do_to_steps(installation):
    with opened(installation, "said") as q:
        q.enqueue("escrow")
        q.until_waiting()
        assert "undoes nothing" in installation.run("cancel", "--queue", q.name, "--dry-run").stderr
        done = q.typed("cancel")
        assert (done.stdout, "is not undone: 'charge'" in done.stderr) == ("CancelledImmediately\n", True)
        assert "That includes 'charge'." in installation.run("rerun", q.id(), "--dry-run").stderr


def test_a_script_cancels_and_requeues_without_asking_the_tables(installation):
    without_tables = installation.having(postgres=f"postgresql:///none?host={installation.folder}")
    with opened(installation, "script") as q:
        q.enqueue("breaks")
        q.until("DeadLettered")
        q.run("pause Q")
        for command, result in (("requeue", "Requeued\n"), ("cancel", "CancelledImmediately\n")):
            done = without_tables.run(command, q.id())
            assert (done.exit_code, done.stdout, done.stderr) == (0, result, "")


def test_bulk_actions_warn_only_of_what_concerns_their_jobs(installation, browser):
    def warned(action, *options):
        done = installation.run(action, "--queue", "bulk", *options, "--dry-run", "--json")
        assert done.exit_code == 0
        return done.stderr

    with opened(installation, "bulk") as q:
        q.enqueue("family")
        q.until("Succeeded", "next")
        twice = "is started twice if the job that has started it is rerun too. The filters match 2 such jobs."
        assert twice in warned("rerun")
        assert twice in browser.get("/bulk/rerun?queue=bulk&at=1").text
        assert "twice" not in warned("rerun", "--wire-name", "family")
        assert "finds only running jobs" in warned("rerun", "--worker", "one")
        assert "No job can match" in warned("rerun", "--since", "1h", "--until", "2h")
        assert "caller" not in warned("requeue")
        q.until("Succeeded", q.enqueue("falls-back", key="other").partition("/")[2])
        assert "in another way" in warned("requeue")


def test_dead_letters_with_undos_are_not_purged_and_are_cancelled_only_by_their_state(installation):
    with opened(installation, "trips") as q:
        for key in ("trip", "ships"):
            q.enqueue(key, key=key)
            q.until("DeadLettered", key)
        assert "undos would be lost" in installation.run("purge", "--queue", q.name, "--dry-run").stderr
        assert installation.run("purge", "--queue", q.name, "--drop-undos").exit_code == 2
        assert q.run("cancel --queue Q") == "0 cancelled, 0 had changed, 0 refused\n"
        done = installation.run("cancel", "--queue", q.name, "--state", "DeadLettered")
        assert done.stdout == "1 cancelled, 0 had changed, 1 refused\n"
        assert done.stderr.count("match 1 such job.") == 2
        q.until("Cancelled", "trip")
        assert q.effects == "flight charge unhotel unflight"
        assert "undos" not in installation.run("purge", "--queue", q.name, "--dry-run").stderr


def test_a_failing_step_is_seen_in_lists_from_its_caller_and_by_doctor(installation, browser):
    with opened(installation, "failing") as q:
        q.enqueue("calls", {"path": ["retries"]})
        q.until_waiting("child-1")
        assert "step ship: ConnectionError: offline" in q.run("jobs --queue Q")
        listed = browser.get("/jobs?queue=failing").text
        assert ("ConnectionError: offline" in listed, ">1/2<" in listed) == (True, False)
        for shown in (q.run("steps Q/job"), browser.get("/jobs/failing/job").text):
            assert "being retried: ConnectionError: offline" in shown
        assert "failing step" not in q.run("doctor --only queues")
        for key in "123456789":
            q.enqueue("retries", key=key)
            q.until_waiting(key)
        found = re.search(
            r"warning .* jobs of retries with a failing step, such as 'ship'.*`tidelog (.*)`",
            q.run("doctor --only queues"),
        )
        assert "failing/child-1" in q.run(found[1])


def test_the_suggested_roles_finish_a_job(own_postgres):
    with own_postgres() as folder:
        installation = installed(folder)
        assert installation.run("init").exit_code == 0
        with opened(installation, "roles") as q:
            assert suggestions(q, "job", "No engine serves")[0] == "engine"
            q.run("engine")
            q.enqueue("ok")
            history, *_ = commands = suggestions(q, "job", "behind the log")[::-1]
            assert commands == ["history roles/job --from-log", "projector"]
            assert "enqueued" in q.run(history)
            q.run("projector")
            q.run(*suggestions(q, "job", "No worker serves"))
            q.until("Succeeded")


def test_every_command_that_why_can_suggest_is_run_by_a_case():
    run = {"engine", "projector", "history --from-log"}
    for line in (each for case in CASES.values() for each in case.suggests if each[0] != "-"):
        run.add(" ".join([line.split()[0], *re.findall(r"--[a-z-]+", line)]))
    suggested = set()
    for path in Path(tidelog.explain.why.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "suggest":
                flags = [f"--{each.arg.replace('_', '-')}" for each in node.keywords]
                suggested.add(" ".join([node.args[0].value, *flags]))
    assert len(suggested) > 15
    assert suggested <= run
