"""An engine keeps the options for jobs with recorded steps, and names them in its log."""

from tests.core.playing import claim, enqueue, lease, report, returned

STEP = {"type": "record_step", "worker_id": "w", "name": "render"}


async def test_a_takeover_keeps_both_options(house) -> None:
    async with house.running():
        await house.ask(enqueue("q/old", unique_key="u", command_id="old"))
        await house.send(enqueue("q/late", expires_in=9, cancel_at_deadline=True))
        await house.send(claim("q", "w", max_jobs=2), STEP | lease("q/old"), STEP | lease("q/late"))
        await house.ask(enqueue("q/new", unique_key="u", on_conflict="ReplaceHalfDone", command_id="new"))
    house.clock.advance(10)
    async with house.running():
        await house.ask(report("w", returned("q/old"), returned("q/late"), command_id="returned"))
    steps = await house.steps()
    assert {f"{event} q/{key}" for event in ("step_recorded", "cancelled") for key in ("old", "late")} <= {
        *steps
    }


async def test_warnings_name_the_option_for_a_bounded_number_of_job_types(house, caplog) -> None:
    types = {f"q/{number}": f"type-{number // 2}" for number in range(220)}
    async with house.running():
        for job_id, name in types.items():
            await house.ask(enqueue(job_id, wire_name=name, expires_in=9, command_id=job_id))
        await house.send(claim("q", "w", max_jobs=len(types)))
        await house.send(*(STEP | lease(job_id) for job_id in types))
        await house.until_step("step_recorded q/219")
        house.clock.advance(10)
        await house.ask(report("w", *map(returned, types), command_id="returned"))
    warned = [message.split()[0] for message in caplog.messages if "cancel_at_deadline=True" in message]
    assert warned == list(types)[:200:2]
