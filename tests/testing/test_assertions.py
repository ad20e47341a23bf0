"""The assertions of a harness and their messages."""

import re
from datetime import timedelta

import pytest

from tidelog import App, Retry
from tidelog.testing import Harness

app = App()


@app.job("mail", queue="mails", retry=Retry(max_attempts=1))
async def mail(to: str, options: dict[str, bool]) -> str:
    if "@" not in to and not options:
        raise ValueError(f"{to} is no address")
    return to


def containing(*texts: str) -> str:
    return "".join(f"(?s:.*){re.escape(text)}" for text in texts)


async def test_enqueued_jobs() -> None:
    async with Harness(app) as h:
        h.assert_not_enqueued()
        with pytest.raises(
            AssertionError, match=containing("at least one job with wire name 'mail'", "Nothing was")
        ):
            h.assert_enqueued("mail")
        for _ in range(30):
            await h.enqueue("tick")
        ann = await h.enqueue(mail.job("ann@example.org", {"html": True, "copy": False}))
        bob = await h.enqueue(mail.job("bob@example.org", {"html": False}))
        assert h.assert_enqueued("mail", count=2) == [ann, bob]
        assert h.assert_enqueued("mail", payload={"options": {"html": True}}, queue="mails") == [ann]
        h.assert_not_enqueued("mail", payload={"to": "carl@example.org"})
        h.assert_not_enqueued("mail", queue="other")
        listed = (f"{ann}  mail", f"{bob}  mail", "tick", "12 more")  # those with the wire name first
        with pytest.raises(AssertionError, match=containing("Expected 3 jobs", "; 2 were", *listed)):
            h.assert_enqueued("mail", count=3)
        with pytest.raises(
            AssertionError, match=containing("Expected no job on queue 'mails'", f"{ann} and 1 more")
        ):
            h.assert_not_enqueued(queue="mails")


async def test_state_and_output() -> None:
    async with Harness(app) as h:
        good = await h.enqueue(mail.job("ann@example.org", {}))
        bad = await h.enqueue(mail.job("nowhere", {}))
        await h.run_due()
        assert h.assert_output(good, "ann@example.org") == h.job(good)
        with pytest.raises(AssertionError, match=r"to return 'bob'; it returned 'ann@example\.org'"):
            h.assert_output(good, "bob")
        parts = (
            f"Expected {bad} to be Succeeded; it is DeadLettered.",
            "2026-01-01T00:00:00Z  leased, attempt 1",
            "dead_lettered, attempt 1: ValueError: nowhere is no address",
        )
        with pytest.raises(AssertionError, match=containing(*parts)):
            h.assert_output(bad, "nowhere")
        with pytest.raises(AssertionError, match="There is no job mails/none"):
            h.assert_state("mails/none", "Succeeded")
        with pytest.raises(ValueError, match="Done"):
            h.assert_state(good, "Done")

        await h.advance(timedelta(days=2))  # the job is purged, but the assertions still find it
        assert h.job(good) is None
        assert good not in [job.job_id for job in h.jobs()]
        h.assert_output(good, "ann@example.org")
        assert [step.TYPE for step in h.history(good)] == ["enqueued", "leased", "succeeded"]
