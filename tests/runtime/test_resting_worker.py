"""A worker that lacks a secret, beside a healthy one, as its operator sees it."""

from tests.cli.running import Installation
from tests.providers.waiting import wait_until

SHOP = """
import os
import time

from tidelog import App

app = App()


@app.job("send", queue="mail")
def send() -> None:
    os.environ["TIDELOG_TEST_MAIL"]
    while not os.path.exists("go"):
        time.sleep(0.05)
"""


def test_the_engine_doctor_and_why_name_a_worker_that_rests(tmp_path, postgres_dsn):
    site = Installation.at(tmp_path).having(log=postgres_dsn, postgres=postgres_dsn)
    (tmp_path / "shop.py").write_text(SHOP)
    assert site.run("init").exit_code == 0
    with site.start("engine") as engine, site.start("projector"):
        for number in range(20):
            site.enqueue("send", f"mail/{number}", {}, "--timeout", "60")
        with site.having(test_mail="1").start("worker", "shop:app", "--concurrency", "1"):
            wait_until(lambda: site.job("mail/0")["state"] == "Leased")
            with site.start("worker", "shop:app"):
                assert "from the jobs 'send' of the queue mail" in engine.expect("rests")
                wait_until(lambda: "only fails them" in site.run("doctor", "--only", "rests").stdout)
                wait_until(lambda: "leave them to the others" in site.run("why", "mail/19").stdout)
                (tmp_path / "go").touch()
                assert site.ended("mail/19")["state"] == "Succeeded"
