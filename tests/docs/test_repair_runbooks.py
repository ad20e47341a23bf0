"""The listings of the runbooks for repairs, run in their order on the trouble that they describe."""

import re
import shlex
from contextlib import closing

import pytest
from tests.cli.running import Installation
from tests.docs.blocks import ROOT
from tests.providers.waiting import wait_until

from tidelog import App, Retry, Settings

SHOP = """\
import os

from tidelog import App

app = App()


@app.job("charge-card", queue="billing")
async def charge_card() -> None:
    if os.path.exists("outage"):
        raise ConnectionError("the bank does not answer")


@app.job("report", queue="billing")
async def report() -> None:
    pass
"""


@pytest.fixture(scope="module")
def shop(own_postgres):
    with own_postgres() as folder:
        installation = Installation.at(folder)
        (folder / "shop.py").write_text(SHOP, encoding="utf-8")
        with installation.start("up", "shop:app", "--no-monitor") as process:
            process.expect("Tidelog is up")
            yield installation


@pytest.fixture
def client(shop):
    address = shop.variables["TIDELOG_POSTGRES"]
    with closing(App(Settings(log=address, postgres=address)).sync_client()) as opened:
        yield opened


def follow(shop, runbook):
    """Run the commands of a runbook. A list of unfinished jobs is repeated until it is empty."""
    page = (ROOT / "docs" / runbook).read_text(encoding="utf-8")
    for words in map(shlex.split, re.findall(r"^tidelog (.+)", page, re.MULTILINE)):
        if words[0] == "jobs" and "Leased" in words:
            wait_until(lambda words=words: not shop.json(*words)["jobs"])
        else:
            assert (done := shop.run(*words)).exit_code == 0, done.output


def test_after_the_runbook_for_dead_letters_the_report_of_a_batch_has_run(shop, client):
    (shop.folder / "outage").touch()
    batch = client.enqueue("report", queue="billing", batch=True)
    members = [
        client.enqueue("charge-card", queue="billing", key=key, member_of=batch, retry=Retry(tries, [3_600]))
        for key, tries in (("order-42", 1), ("order-43", 1), ("order-44", 2))
    ]
    client.close_batch(batch)
    dependent = client.enqueue("report", queue="billing", parents=[batch])
    wait_until(lambda: len(shop.events(members[-1])) == 3 and all(map(shop.ended, members[:2])))
    (shop.folder / "outage").unlink()
    follow(shop, "runbooks/dead-letters.md")
    assert [shop.ended(job_id)["state"] for job_id in (batch, dependent)] == ["Succeeded"] * 2
    assert "no dead-lettered or quarantined jobs" in shop.run("doctor", "--only", "failures").output
