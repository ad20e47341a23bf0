"""The plain payloads of encrypted job types, which engines accept where a refusal would lose a job."""

from typing import Final

from tidelog.admin.doctor.findings import CheckContext, Finding, Health
from tidelog.util.formatting import escape
from tidelog_projections.read.plain_payloads import PlainPayload

ENCRYPTION: Final = "encryption"
_MAX_FINDINGS: Final = 20


async def check_encryption(context: CheckContext) -> list[Finding]:
    """One warning for each such schedule, and for each type with such jobs. It needs Postgres."""
    if context.postgres is None:
        return []
    if (plain := context.postgres.plain_payloads) is None:
        return [Finding(ENCRYPTION, Health.OK, "not checked, because this role may not read payloads")]
    findings = [_finding(each) for each in plain[:_MAX_FINDINGS]]
    return findings or [Finding(ENCRYPTION, Health.OK, "found no plain payload of an encrypted job type")]


def _finding(plain: PlainPayload) -> Finding:
    if plain.is_schedule:
        subject = f"the schedule {plain.id} and its jobs"
        advice = "Put the schedule again, from a client or a monitor that has the keys."
    else:
        subject = f"recent jobs such as {plain.id}"
        advice = "Give the application that enqueues them the encryption, and then purge these jobs."
    message = f"the job type {plain.wire_name!r} is encrypted, but {subject} are stored in plain text"
    title = f"Jobs {plain.wire_name!r} are stored in plain text"
    return Finding(ENCRYPTION, Health.WARNING, escape(message), advice, title=escape(title))
