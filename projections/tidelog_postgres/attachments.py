"""Keeps what users have attached to Tidelog's tables, views and functions when these are replaced.

Owners, grants, comments and settings are set again. Anything else, such as a policy or a trigger, is never
recreated: the change that would lose it is refused.
"""

from collections.abc import AsyncIterator, Container, Iterable, Sequence
from contextlib import asynccontextmanager
from importlib.resources import files
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

import asyncpg

from tidelog_postgres.errors import ProjectionRefused

if TYPE_CHECKING:
    from tidelog_postgres.connection import Connection

_ATTACHMENTS: Final = (files("tidelog_postgres") / "attachments.sql").read_text(encoding="utf-8")


class Attachment(NamedTuple):
    """One fact about a relation or a function, its subject.

    Attributes:
        subject, kind, reference: the subject's name, its keyword in SQL, and how SQL refers to it.
        parent: the table of an index. Otherwise the subject's name, without parameters.
        category: `subject` stands for the subject itself, `key` for its primary key, `mode` for row
            security and UNLOGGED.
        description: names the fact in messages and comparisons.
        identity: set if it still serves its purpose on a table that was renamed, as an index does.
        restore, revoke: statements that set it and take it back, if there are any.
    """

    subject: str
    kind: str
    reference: str
    parent: str
    category: Literal["subject", "column", "type", "key", "owner", "setting", "mode", "other"]
    description: str
    identity: str | None
    restore: str | None
    revoke: str | None

    def fill(self, statement: str) -> str:
        """Put this subject into a statement. Only the first `{name}` counts: a user's comment may follow."""
        head, _, tail = statement.partition("{name}")
        return head.replace("{kind}", self.kind) + self.reference + tail


async def find_attachments(connection: Connection, *schemas: str) -> list[Attachment]:
    """All facts about these schemas. The first one becomes the search path of the caller's transaction."""
    # With `pg_temp` last: otherwise a function with the rights of its owner would use the caller's tables.
    await connection.execute("SELECT set_config('search_path', $1, true)", f"{schemas[0]}, pg_temp")
    return [Attachment(*row) for row in await connection.fetch(_ATTACHMENTS, schemas)]


def absent(wanted: Iterable[Attachment], found: Sequence[Attachment]) -> list[Attachment]:
    """The facts in `wanted` that `found` lacks."""
    facts = {(each.subject, each.description) for each in found}
    identities = {each.identity for each in found} - {None}
    return [
        each
        for each in wanted
        if (each.subject, each.description) not in facts and each.identity not in identities
    ]


def unrestorable(before: Sequence[Attachment], after: Sequence[Attachment]) -> list[Attachment]:
    """The attachments in `before` that are missing from `after`, and that `restore` cannot bring back.

    For example, the settings of a table cannot be restored on a view that has replaced it.
    """
    kinds = {each.subject: each.kind for each in after}
    return [
        each
        for each in absent(before, after)
        if each.category != "type" and not (each.restore and _fits(each, kinds.get(each.subject)))
    ]


def _fits(attachment: Attachment, kind: str | None) -> bool:
    return kind is not None and (attachment.identity is None or kind == attachment.kind)


def listed(attachments: Iterable[Attachment]) -> str:
    """Join the descriptions of attachments for a message."""
    return "; ".join(sorted({each.description for each in attachments}))


async def restore(connection: Connection, before: Sequence[Attachment], after: Sequence[Attachment]) -> None:
    """Give the subjects their owners, grants, comments and settings back.

    New subjects get the owner of `schema_version`, so that it does not matter which role has created them.
    """
    old, new = ({each.subject: each for each in facts} for facts in (before, after))
    owner = next((e.restore for e in before if (e.subject, e.category) == ("schema_version", "owner")), None)
    added = absent(after, before)
    # Default privileges apply to a replacement, even if they had been revoked from the original.
    statements = [each.fill(each.revoke) for each in added if each.revoke and each.subject in old]
    statements += [
        each.fill(owner)
        for each in added
        if owner and each.category == "owner" and each.subject not in old and each.restore != owner
    ]
    statements += [
        new[each.subject].fill(each.restore)
        for each in absent(before, after)
        if each.restore and each.subject in new and _fits(each, new[each.subject].kind)
    ]
    if statements:
        await connection.execute(";".join(statements))


@asynccontextmanager
async def keeping_attachments(
    connection: Connection, schemas: Sequence[str], dropped: Container[str]
) -> AsyncIterator[None]:
    """Run migrations in this block, in the caller's transaction, with the first schema as search path.

    Args:
        connection: in a transaction, which an error must roll back.
        schemas: the schemas that the migrations change.
        dropped: the descriptions of Tidelog's own objects that the migrations drop, with their grants.

    Raises:
        ProjectionRefused: a user's object would be lost, or is in the way.
    """
    found = await find_attachments(connection, *schemas)
    gone = {each.subject for each in found if each.category == "subject" and each.description in dropped}
    before = [each for each in found if each.subject not in gone and each.description not in dropped]
    try:
        yield
    except asyncpg.DependentObjectsStillExistError as error:
        raise _refusal(schemas[0], "; ".join(str(error.detail).splitlines())) from error
    if before:
        after = await find_attachments(connection, *schemas)
        if lost := unrestorable(before, after):
            raise _refusal(schemas[0], listed(lost))
        # If the migrations have left such a thing, a user has made it again.
        await restore(connection, before, [each for each in after if each.description not in dropped])


def _refusal(schema: str, things: str) -> ProjectionRefused:
    other = "tidelog_log" if schema == "tidelog" else "tidelog"
    return ProjectionRefused(
        f"the schema {schema!r} was not upgraded, because these would be lost: {things}. Remove them, run"
        f" `tidelog init`, and create them again. This upgrade was rolled back. The schema {other!r} is"
        " upgraded separately, and stays so if that has already happened"
    )
