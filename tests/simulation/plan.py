"""What a seed means: an installation, what its client does, and what goes wrong when."""

from random import Random

import msgspec
from tests.simulation.conditions import Fault
from tests.simulation.load import ACTIONS, RARE_ACTIONS

HOUR = 3_600.0
WEEK = 7 * 24 * HOUR
YEAR = 365 * 24 * HOUR

_OF_CLOCKS = (Fault.CLOCK_JUMP, Fault.CLOCK_SKEW)
_OF_ENGINES = {Fault.STORE_LOST, Fault.STORE_OLD, Fault.STORE_DAMAGED, Fault.QUIET}
_OF_ONE_HOST = {Fault.CRASH, Fault.ZOMBIE, Fault.RESTART, *_OF_CLOCKS, *_OF_ENGINES}
_DELAYS_OF_ENGINES = (Fault.ENGINES_AWAY, Fault.FLOOD)
_ACTIONS_AHEAD = {"chain": 3, "short_backlogs": 2, "plain_enqueues": 1}
_AT_AN_AWAIT = {Fault.CRASH, Fault.ZOMBIE, Fault.QUIET}
_ROLES = {"engine": 5, "worker": 3, "observer": 1.5, "client": 0.5}
_WEIGHTS = {Fault.CRASH: 4, Fault.ZOMBIE: 3, Fault.UNKNOWN_OUTCOME: 2, Fault.QUIET: 1.5, Fault.IDLE: 0.1}
_ACTION_WEIGHTS = {"mixed_jobs": 4, "steered_calls": 2}
_STRICT_ACTIONS = {"strict_job": 3, "steered_strict_job": 2, "wide_strict_job": 1}
_STRICT_FAULTS = [
    *[("worker-0", fault) for fault in (Fault.CRASH, Fault.ZOMBIE, Fault.RESTART)],
    *[(None, Fault.CRASH_AFTER_STEP)] * 5,
    *[("engine-0", fault) for fault in (Fault.CRASH, Fault.ZOMBIE, Fault.UNKNOWN_OUTCOME)],
    *[(None, fault) for fault in (Fault.LOST_REPLIES, Fault.DELAYED_REPLIES, Fault.REPEATED_COMMANDS)],
]
_TROUBLES_OF_LEASES = [
    *(Fault.CRASH, Fault.ZOMBIE, Fault.REFUSED_APPENDS, Fault.LOG_SILENT),
    *(Fault.LOST_COMMANDS, Fault.DELAYED_COMMANDS, Fault.LOST_REPLIES),
]
_TROUBLES_AHEAD = [
    *[("worker-0", fault) for fault in (Fault.CRASH, Fault.ZOMBIE, Fault.RESTART, Fault.UNCONFIRMED_APPENDS)],
    *[("engine-0", fault) for fault in (Fault.CRASH, Fault.ZOMBIE, Fault.UNKNOWN_OUTCOME)],
    *[(None, fault) for fault in (Fault.LOST_COMMANDS, Fault.DELAYED_COMMANDS, Fault.REPEATED_COMMANDS)],
    *[(None, fault) for fault in (Fault.LOST_REPLIES, Fault.MISROUTED_COMMANDS, *_DELAYS_OF_ENGINES)],
    *[(None, Fault.COMMANDS_EXPIRE)] * 3,
]
_BAD_CONNECTIONS = [
    *[("client-0", Fault.UNCONFIRMED_APPENDS)] * 2,
    ("worker-0", Fault.UNCONFIRMED_APPENDS),
    *[("observer-0", Fault.REFUSED_APPENDS)] * 2,
]


class Setup(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The installation. Small limits bring a few dozen jobs to the paths that millions take in production.

    Attributes:
        has_markers, max_read: see `Network`.
        shares_disk: whether all engines keep their stores in one folder.
        copy_interval: the seconds between two updates of a standby's copy. With 0, engines keep no copies.
        retention, remember, lease: in seconds.
        session: a member of a consumer group that is silent for so many seconds loses its partitions.
        checkpoint: the seconds after which the entries of dirty jobs are written.
        store_slice: the entries that the store writes at once.
        chunk: the commands of a call that are sent at once, and the jobs that one signal reaches.
        min_stale: a heap with more stale entries may be rebuilt.
        observer_cycle: the observer gives up on one of so many events.
        linger: a strict job with so many records lingers, for as long as one with 100 does in production.
            It also drops its earlier tries.
        decision_bytes: a job counts as about 1,000 bytes, so a small value cuts cascades, reports and claims.
        dirty_bytes: with a small value, waiting jobs are written and become cold at once. It also limits the
            records that an observer has in memory.
    """

    partitions: int = 1
    queues: int = 1
    engines: int = 1
    workers: int = 1
    observers: int = 1
    concurrency: int = 8
    has_markers: bool = False
    max_read: int = 1_000
    shares_disk: bool = False
    copy_interval: float = 0.0
    retention: float = 24 * HOUR
    remember: float = 90 * 24 * HOUR
    lease: float = 60.0
    session: float = 10.0
    checkpoint: float = 60.0
    store_slice: int = 25
    max_commands: int = 1_000
    max_bytes: int = 4 * 1024 * 1024
    max_timers: int = 1_000
    chunk: int = 500
    min_stale: int = 64
    observer_cycle: int = 16
    linger: int = 100
    decision_bytes: int = 32 * 1024 * 1024
    dirty_bytes: int = 128 * 1024 * 1024

    @property
    def hosts(self):
        """Each runs one process."""
        counts = {"engine": self.engines, "worker": self.workers, "observer": self.observers, "client": 1}
        return [f"{role}-{number}" for role, count in counts.items() for number in range(count)]


class Action(msgspec.Struct, tag="action", array_like=True, forbid_unknown_fields=True):
    """The client does one of `ACTIONS`. `number` names its jobs, and seeds its choices."""

    at: float
    name: str
    number: int


class Injection(msgspec.Struct, tag="fault", array_like=True, forbid_unknown_fields=True):
    """A fault begins on a host, or on all. A crash, freeze or suspension waits for `steps` of that host."""

    at: float
    fault: Fault
    host: str | None
    seconds: float
    steps: int

    @property
    def only_kills_workers(self):
        return self.fault is Fault.CRASH_AFTER_STEP or (self.fault is Fault.CRASH and "worker" in self.host)


class Plan(msgspec.Struct, forbid_unknown_fields=True):
    """A run. Its seed decides all that the steps leave open: latencies, interleavings and ids."""

    seed: int
    setup: Setup
    steps: list[Action | Injection]

    @property
    def injections(self):
        return [step for step in self.steps if isinstance(step, Injection)]

    @property
    def engine_clock_errors(self):
        """By how many seconds the clocks of engines are wrong at some time, including 0."""
        steps = [step for step in self.injections if step.fault in _OF_CLOCKS]
        return {0, *(step.seconds for step in steps if step.host.startswith("engine"))}


def plan_of(seed, size=1):
    """Each plan uses only some actions and faults, so that those meet each other often.

    `size` multiplies its time and its steps. One plan in 200 is five times as large anyway. One in 16 is
    dense: it has 24 to 36 actions, in two or three bursts. Five plans in six also get strict jobs, and one
    in four gets a backlog of mostly short jobs. In one of four, most hosts have wrong clocks. One in 32
    has nothing but a job that kills its worker, and that job's neighbours. Half of the others get sagas.
    One in eight has many queues, and half of those have no fault. In one of six, long jobs meet engines that
    are away or far behind. One in three ends with work that waits only for the log, and one in 12 has
    nothing but backlogs and crashes of workers. Half of the others that have faults and several partitions
    also delay the messages between them.
    """
    rng = Random(seed)  # noqa: S311 - not for cryptography
    size *= 5 if rng.random() < 0.005 else 1
    setup, seconds = _setup(rng), rng.uniform(1, 8) * size
    special = (*_STRICT_ACTIONS, *_ACTIONS_AHEAD, "backlog", "killer", "saga", "long_jobs", "later_change")
    names = [name for name, action in ACTIONS.items() if name not in special and action not in RARE_ACTIONS]
    names = rng.sample(names, rng.randint(2, len(names)))
    weights = [_ACTION_WEIGHTS.get(name, 1) for name in names]
    bursts, actions = rng.randint(2, 6), rng.randint(2, 6)
    if rng.random() < 1 / 16:
        bursts, actions, setup.concurrency = rng.randint(2, 3), 6 * max(actions, 4), 8
    times = [round(rng.uniform(0, seconds), 2) for _ in range(bursts * size)]
    steps = [  # several at the same time fill the pipeline
        Action(rng.choice(times), name, number)
        for number, name in enumerate(rng.choices(names, weights, k=actions * size))
    ]
    kinds = [
        fault
        for fault in Fault
        if fault not in (*_DELAYS_OF_ENGINES, Fault.COMMANDS_EXPIRE, Fault.DELAYED_MESSAGES)
    ]
    faults = rng.choices(kinds, [_WEIGHTS.get(fault, 1) for fault in kinds], k=rng.randint(1, 5))
    for fault in [*faults, *rng.choices(faults, k=rng.randint(0, 4) * size)]:
        at = max(rng.choice(times) - rng.choice([0.0, 0.01, rng.random()]), 0.0)
        steps += _injections(rng, setup, fault, round(at, 2))
    if rng.random() < 0.25:
        steps += _bad_connection(rng, seconds, actions * size)
    setup.linger = rng.choice([3, 3, 3, 100])
    for number in range(rng.choice([0, 1, 2, 2, 3, 3]) * size):
        steps += _strict_job(rng, rng.choice(times), actions * size + 1 + number)
    if rng.random() < 0.25:
        at = rng.choice(times)
        host, fault = rng.choice([each for each in _STRICT_FAULTS if each[1] is not Fault.CRASH_AFTER_STEP])
        steps.append(Action(at, "backlog", (actions + 3) * size + 1))
        steps.append(Injection(round(at + rng.random() / 2, 2), fault, host, 2.0, rng.randint(1, 80)))
    if rng.random() < 0.25:
        steps += _wrong_clocks(rng, setup, seconds)
    if rng.random() < 1 / 32:
        steps = [Action(times[0], "killer", 0)]
    else:
        for number in range(rng.choice([0, 0, 1, 2]) * size):
            steps += _strict_job(rng, rng.choice(times), (actions + 3) * size + 2 + number, {"saga": 1})
    setup.copy_interval = rng.choice([0.0, 1.0, 1.0, 3.0, 15.0])
    setup.decision_bytes = rng.choice([1_000, 3_000, *[setup.decision_bytes] * 2])
    setup.dirty_bytes = rng.choice([0, 10_000, *[setup.dirty_bytes] * 2])
    if rng.random() < 1 / 8:
        setup.queues, setup.concurrency = rng.choice([8, 30]), rng.choice([1, 2, 8])
        if rng.random() < 0.5:
            steps = [step for step in steps if isinstance(step, Action)]
    if rng.random() < 1 / 6:
        setup.lease = 8.0
        steps += _late_engines(rng, rng.choice(times), (actions + 5) * size + 3)
    if rng.random() < 1 / 3 and all(getattr(step, "name", None) != "killer" for step in steps):
        setup.linger = 100  # a job that is short of room lets no record go ahead
        steps += _work_ahead(rng, seconds + 4, (actions + 5) * size + 4)
    if rng.random() < 1 / 12:
        setup.decision_bytes = Setup().decision_bytes
        steps = list(_crashes_in_backlogs(rng, setup))
    plan = Plan(seed, setup, steps)
    steps += _late_messages(rng, plan, rng.choice(times), (actions + 5) * size + 7)
    steps.sort(key=lambda step: (step.at, isinstance(step, Action)))
    return plan


def _setup(rng):
    partitions = rng.choice([1, 1, 2, 2, 2, 3])
    queues = partitions if rng.random() < 0.8 else 2
    return Setup(
        partitions=partitions,
        queues=queues,
        engines=rng.choice([1, 2, 2, 3]),
        workers=rng.choice([1, 1, 1, 2]),
        observers=rng.choice([1, 1, 1, 2]),
        concurrency=rng.choice([1, 2, 8]) if queues == 1 else 8,
        has_markers=rng.random() < 0.5,
        max_read=rng.choice([3, 1_000, 1_000]),
        shares_disk=rng.random() < 0.3,
        retention=rng.choice([1.0, 8.0, 24 * HOUR]),
        remember=rng.choice([HOUR, 90 * 24 * HOUR]),
        lease=rng.choice([8.0, 24.0, 24.0]),
        session=rng.choice([0.5, 0.5, 3.0, 10.0]),
        checkpoint=rng.choice([0.5, 5.0, 60.0]),
        store_slice=rng.choice([1, 25]),
        max_commands=rng.choice([2, 1_000, 1_000]),
        max_bytes=rng.choice([1_000, 8_000, Setup().max_bytes]),
        max_timers=rng.choice([1, 2, 1_000]),
        chunk=rng.choice([1, 2, 3, 500]),
        min_stale=rng.choice([0, 64]),
        observer_cycle=rng.choice([4, 16]),
    )


def _injections(rng, setup, fault, at):
    [role] = ["engine"] if fault in _OF_ENGINES else rng.choices(list(_ROLES), list(_ROLES.values()))
    host = rng.choice([host for host in setup.hosts if host.startswith(role)])
    if fault not in _OF_ONE_HOST and rng.random() < (
        0.4 if fault in (Fault.LOG_AWAY, Fault.LOG_SILENT) else 0.8
    ):
        host = None
    seconds = rng.choice([0.2, 1.0, 2.0, 5.0, 13.0, 30.0])
    match fault:
        case Fault.CLOCK_JUMP | Fault.CLOCK_SKEW:
            seconds *= rng.choice([-1, 1])
        case Fault.QUIET:
            seconds = rng.choice([2 * HOUR, WEEK + HOUR])
        case Fault.IDLE:
            seconds = 400.0
    at = 0.0 if fault is Fault.CLOCK_SKEW else at
    if fault in _AT_AN_AWAIT and rng.random() < 0.4:  # in the middle of a shutdown, or of the next takeover
        first = rng.choice(
            [Fault.RESTART, Fault.CRASH, Fault.STORE_LOST if role == "engine" else Fault.CRASH]
        )
        steps = rng.randint(1, 15 if first is Fault.RESTART else 80)
        return [
            Injection(at, first, host, 1.0, rng.randint(1, 40)),
            Injection(at, fault, host, seconds, steps),
        ]
    return [Injection(at, fault, host, seconds, int(rng.random() ** 2 * 150))]


def _wrong_clocks(rng, setup, seconds):
    """Each clock is wrong from the start, and jumps. A client's delays go by its clock, so it errs little."""
    errors = {"engine": [0.0] if setup.has_markers else [0.0, YEAR], "client": [0.0, -2.0, 2.0]}
    for host in setup.hosts:
        choices = errors.get(host.partition("-")[0], [0.0, -YEAR, -300.0, -2.0, 2.0, 300.0, YEAR])
        yield Injection(0.0, Fault.CLOCK_SKEW, host, rng.choice(choices), 0)
        yield Injection(round(rng.uniform(0, seconds + 2), 2), Fault.CLOCK_JUMP, host, rng.choice(choices), 0)


def _strict_job(rng, at, number, actions=_STRICT_ACTIONS):
    """Two jobs in three get a fault of their own, since most other faults begin before the first step."""
    [name] = rng.choices(list(actions), list(actions.values()))
    yield Action(at, name, number)
    if rng.random() < 2 / 3:
        host, fault = rng.choice(_STRICT_FAULTS)
        begin = at if host is None else round(at + 2 * rng.random() ** 3, 2)
        yield Injection(begin, fault, host, rng.choice([1.0, 2.0, 13.0]), rng.randint(1, 80))


def _work_ahead(rng, seconds, first):
    """Each action takes only some tenths of a second, so its fault begins within that time."""
    for number in range(first, first + rng.randint(1, 3)):
        at = round(rng.uniform(1, seconds), 2)
        [name] = rng.choices(list(_ACTIONS_AHEAD), list(_ACTIONS_AHEAD.values()))
        yield Action(at, name, number)
        if rng.random() < 0.75:
            host, fault = rng.choice(_TROUBLES_AHEAD)
            begin = round(at + rng.uniform(0.02, 0.2), 2)
            yield Injection(begin, fault, host, rng.choice([0.2, 2.0, 13.0]), rng.randint(1, 80))


def _crashes_in_backlogs(rng, setup):
    """Without any other fault, only a crash lets a lease expire."""
    for number in range(rng.randint(1, 2)):
        at = 2.0 + 3 * number
        yield Action(at, "short_backlogs", number)
        host = f"worker-{rng.randrange(setup.workers)}"
        yield Injection(round(at + rng.uniform(0.02, 0.1), 2), Fault.CRASH, host, 1.0, rng.randint(1, 300))


def _late_engines(rng, at, number):
    """While the engines are late, the worker may get a trouble of its own."""
    yield Action(at, "long_jobs", number)
    begin = round(at + rng.uniform(0.1, 3), 2)
    yield Injection(begin, rng.choice(_DELAYS_OF_ENGINES), None, rng.choice([5.0, 13.0, 30.0]), 0)
    if rng.random() < 0.5:
        fault = rng.choice(_TROUBLES_OF_LEASES)
        seconds = rng.choice([2.0, 5.0, 13.0])
        yield Injection(round(begin + rng.uniform(0, 8), 2), fault, "worker-0", seconds, rng.randint(1, 20))


def _late_messages(rng, plan, at, first):
    """Meanwhile, commands race with follow-ups. An engine may be replaced while some of them wait."""
    has_other_faults = not all(step.only_kills_workers for step in plan.injections)
    if plan.setup.partitions == 1 or not has_other_faults or rng.random() < 0.5:
        return
    seconds = rng.choice([0.3, 2.0, 5.0, 13.0])
    yield Injection(at, Fault.DELAYED_MESSAGES, None, seconds, 0)
    for number in range(first, first + rng.randint(1, 3)):
        yield Action(round(max(at + rng.uniform(-0.3, 0.3), 0), 2), "later_change", number)
    if rng.random() < 0.5:
        fault = rng.choice([Fault.CRASH, Fault.RESTART, Fault.UNKNOWN_OUTCOME])
        yield Injection(round(at + rng.uniform(0, seconds), 2), fault, "engine-0", 1.0, rng.randint(1, 40))


def _bad_connection(rng, seconds, number):
    """The appends of one host fail during the whole plan, which gets a long call. Then it is stopped."""
    host, fault = rng.choice(_BAD_CONNECTIONS)
    end = round(seconds + rng.uniform(0, 4), 2)
    call = Action(round(rng.uniform(0, seconds), 2), "long_line", number)
    return [Injection(0.0, fault, host, end + 1, 0), call, Injection(end, Fault.RESTART, host, 1.0, 0)]
