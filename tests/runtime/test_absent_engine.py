"""`--hard-timeout` ends no worker whose handler only waits for an absent engine."""

import time

import pytest
from tests.providers.waiting import wait_until

from tidelog.roles.worker.driver.attempts import CANCEL_SECONDS

TIMEOUT = 5
APP = f"""
def charge():
    open("charging", "w").close()
    while not os.path.exists("go"):
        time.sleep(0.01)


@app.job("pay", queue="bank", timeout={TIMEOUT}, retry=Retry(1))
def pay(ctx: StrictContext) -> None:
    ctx.step_blocking("charge", charge)
    ctx.step_blocking("ship", int)
"""


@pytest.mark.long
def test_a_job_outlasts_an_absent_engine_under_a_supervisor(installation):
    with (installation.folder / "shop.py").open("a") as file:
        file.write(APP)
    with (
        installation.start("projector"),
        installation.start("worker", "shop:app", "--queues=bank", "--hard-timeout") as worker,
    ):
        with installation.start("engine") as engine:
            installation.enqueue("pay", "bank/a")
            wait_until((installation.folder / "charging").exists)
            engine.popen.kill()
            engine.end()
        (installation.folder / "go").touch()
        time.sleep(TIMEOUT + CANCEL_SECONDS + 1)  # the length of the outage
        with installation.start("engine"):
            assert installation.ended("bank/a")["state"] == "Succeeded"
            worker.stop()
        assert sum("serves the queues" in line for line in worker.said) == 1
