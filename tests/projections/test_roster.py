"""The workers and the job types in the tables (docs/postgres.md#statistics-and-workers)."""

import json
from uuid import uuid4

import pytest
from tests.projections.story import DAY, PARTITION, START, batch_of

from tidelog_events.declarations import JobTypeDeclaration
from tidelog_events.instants import SECOND, Instant
from tidelog_events.transitions import (
    JobTypeDeclared,
    JobTypeEnded,
    LeaveReason,
    RosterReset,
    WorkerJoined,
    WorkerLeft,
    WorkerResting,
    WorkerResumed,
)
from tidelog_projections.read.roster import slots_at
from tidelog_projections.tables.job_types import job_types
from tidelog_projections.versions import PROJECTION

VIEW = "SELECT worker_id, application, digest, slots, queues, left_because FROM workers ORDER BY 1"


class Events:
    """Events of one partition, a second apart."""

    def __init__(self, partition=PARTITION):
        self.partition, self.all = partition, []

    def add(self, cls, **fields):
        number = len(self.all)
        self.all.append(cls(partition=self.partition, sequence=number, at=second(number), **fields))

    def join(self, worker_id, *queues, slots=4, digest="v1"):
        self.add(
            WorkerJoined,
            worker_id=worker_id,
            queues=queues,
            application="app shop",
            digest=digest,
            slots=slots,
        )

    def leave(self, worker_id, reason=LeaveReason.STOPPED):
        self.add(WorkerLeft, worker_id=worker_id, reason=reason)

    def declare(self, wire_name, queue, application="app shop"):
        declaration = JobTypeDeclaration(queue=queue)
        self.add(JobTypeDeclared, application=application, wire_name=wire_name, declaration=declaration)


def second(number):
    return Instant(START + round(number * SECOND))


async def write(projection, events, *, singly):
    for part in ([each] for each in events.all) if singly else [events.all]:
        await projection.apply(batch_of(part))


@pytest.mark.parametrize("singly", [False, True])
async def test_a_worker_has_left_once_it_has_left_all_its_partitions(projection, tables, singly):
    first, other = Events(), Events(1)
    for worker_id in ("ann", "bob", "nul\0"):
        first.join(worker_id, "mail", "sms")
        other.join(worker_id, "bills")
    for job_type in ("send", None, "nul\0"):
        first.add(WorkerResting, worker_id="ann", queue="mail", job_type=job_type)
    first.add(WorkerResumed, worker_id="ann", queue="mail", job_type="nul\0")
    first.join("ann", "mail", slots=8, digest="v2")
    first.add(WorkerResting, worker_id="bob", queue="mail")
    first.leave("bob")
    first.leave("nul\0", LeaveReason.DIED)
    other.leave("nul\0", LeaveReason.SILENT)
    for events in (first, other):
        await write(projection, events, singly=singly)

    assert await tables.tuples(VIEW) == [
        ("ann", "app shop", "v2", 8, ["bills", "mail"], None),
        ("bob", "app shop", "v1", 4, ["bills"], None),
        ("nul␀", "app shop", "v1", 4, [], "Died"),
    ]
    rests = [
        json.loads(text) for (text,) in await tables.tuples("SELECT rests FROM workers ORDER BY worker_id")
    ]
    assert rests == [[{"queue": "mail", "job_type": None}, {"queue": "mail", "job_type": "send"}], [], []]
    roster = await projection.roster()
    assert [each.worker_id for each in roster.serving("bills", 1)] == ["ann", "bob"]
    assert roster.serving("sms", 0) == []

    await projection.delete_old(second(8 * DAY))
    assert [row[0] for row in await tables.tuples(VIEW)] == ["ann", "bob"]  # however long they are idle


@pytest.mark.parametrize("singly", [False, True])
async def test_a_reset_replaces_the_live_workers_and_the_job_types_of_its_partition(projection, singly):
    first, other = Events(), Events(1)
    other.declare("bill", "bills")
    first.join("stale", "mail")
    first.join("former", "mail")
    first.leave("former")
    first.declare("stale", "mail")
    first.add(RosterReset)
    first.join("ann", "mail")
    for wire_name, application in ("send", "app shop"), ("send", "app"), ("ended", "app shop"):
        first.declare(wire_name, "mail", application)
    first.declare("send", "sms")
    first.add(JobTypeEnded, application="app shop", wire_name="ended")
    for events in (other, first):
        await write(projection, events, singly=singly)

    assert {each.worker_id for each in await projection.workers()} == {"ann", "former"}
    found = [
        (one.wire_name, one.application, one.declaration.queue) for one in await projection.read(job_types)
    ]
    assert found == [("bill", "app shop", "bills"), ("send", "app", "mail"), ("send", "app shop", "sms")]
    assert len(await projection.read(job_types, "send")) == 2


async def test_the_slots_of_a_past_time_are_right_or_unknown(projection):
    events = Events()
    events.join("ann", "mail", slots=4)
    events.join("bob", "mail", slots=6)
    events.join("other", "sms")
    events.leave("ann")
    await write(projection, events, singly=False)

    async def slots(*seconds):
        return [await projection.read(slots_at, PARTITION, "mail", second(each)) for each in seconds]

    assert repr(await slots(-1, 0.5, 2, 3.5)) == "[None, 4, 10, 6]"  # integers, although `sum` is numeric
    events.join("ann", "mail", slots=1)
    await write(projection, events, singly=False)
    assert await slots(2, 4.5) == [None, 7]


@pytest.mark.parametrize(
    ("grants", "expected"),
    [
        ("GRANT SELECT ON workers TO {}", ["roster SELECT"]),
        ("GRANT SELECT ON jobs, audit TO {}; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO {}", []),
        ("GRANT SELECT ON job_counts TO {}", ["job_types SELECT"]),
        ("GRANT SELECT ON job_counts TO {}; ALTER TABLE job_counts ENABLE ROW LEVEL SECURITY", []),
        (
            "GRANT SELECT, INSERT ON job_counts TO {}; ALTER TABLE job_counts ENABLE ROW LEVEL SECURITY",
            ["job_types INSERT", "job_types SELECT"],
        ),
    ],
)
async def test_an_upgrade_shows_a_role_only_the_names_that_it_could_see(tables, grants, expected):
    role = f"role_{uuid4().hex}"
    await tables.connection.execute(
        "BEGIN; DROP TABLE job_types; ALTER TABLE roster RENAME TO earlier; DROP INDEX roster_live;"
        f" ALTER INDEX roster_pkey RENAME TO earlier_pkey; CREATE ROLE {role};"
        f" {grants.replace('{}', role)}; {PROJECTION.migrations[50]}"
    )
    found = await tables.tuples(
        "SELECT table_name || ' ' || privilege_type FROM information_schema.table_privileges"
        " WHERE grantee = $1 AND table_name IN ('roster', 'job_types') ORDER BY 1",
        role,
    )
    await tables.connection.execute("ROLLBACK")
    assert [text for (text,) in found] == expected
