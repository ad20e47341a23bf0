"""The observers of a process share few connections, and still cannot hold each other up."""

import signal

import psycopg
from tests.providers.waiting import wait_until

WATCHERS = """
import time
from pathlib import Path

from tidelog import App, ObserverContext, Retry

app = App()


async def note(ctx: ObserverContext) -> None:
    job = await ctx.job()
    Path(f"seen-{ctx.observer_id}-{job.payload_value['name']}").touch()


for number in range(20):
    app.observer(f"team-{number}", states=["Succeeded"], start="beginning", shared_loop=number < 2)(note)


@app.observer("blocks", start="beginning", timeout=3600)
async def blocks(ctx: ObserverContext) -> None:
    Path("blocked").touch()
    time.sleep(1_000_000)


@app.observer("fails", start="beginning", retry=Retry(max_attempts=1_000, delays=[0.2]))
async def fails(ctx: ObserverContext) -> None:
    raise ValueError("by design")
"""
QUICK_AND_SLOW = """
import time
from pathlib import Path

from tidelog import App, ObserverContext

app = App()


@app.observer("quick", states=["Cancelled"])
async def quick(ctx: ObserverContext) -> None: ...


@app.observer("slow", states=["Succeeded"], start="beginning")
def slow(ctx: ObserverContext) -> None:
    Path("is-busy").touch()
    while Path("is-busy").exists():
        time.sleep(0.01)
"""
COUNT = "SELECT count(*) FROM pg_stat_activity WHERE application_name = %s AND datname = current_database()"


def named(dsn, name):
    return f"{dsn}{'&' if '?' in dsn else '?'}application_name={name}"


def test_observers_share_six_connections_despite_bad_neighbours_and_get_them_back(installation, postgres_dsn):
    (installation.folder / "watchers.py").write_text(WATCHERS, encoding="utf-8")
    address, counts = named(postgres_dsn, "watchers"), []

    def have_seen(name):
        counts.append(database.execute(COUNT, ["watchers"]).fetchone()[0])
        return len(list(installation.folder.glob(f"seen-*-{name}"))) == 20

    with (
        psycopg.connect(postgres_dsn, autocommit=True) as database,
        installation.start("up", "shop:app", "--no-monitor"),
        installation.having(log=address, postgres=address).start(
            "observe", "watchers:app", "--grace-seconds", "0"
        ) as watchers,
    ):
        installation.enqueue("greet", "greetings/ann", {"name": "ann"})
        wait_until(lambda: have_seen("ann"))
        assert 1 <= max(counts) <= 6
        wait_until((installation.folder / "blocked").exists)
        watchers.expect("by design")
        database.execute(COUNT.replace("count(*)", "pg_terminate_backend(pid)"), ["watchers"])
        installation.enqueue("greet", "greetings/bob", {"name": "bob"})
        wait_until(lambda: have_seen("bob"))
        watchers.stop()


def test_the_last_observer_to_stop_can_still_commit(installation):
    (installation.folder / "watchers.py").write_text(QUICK_AND_SLOW, encoding="utf-8")
    is_busy = installation.folder / "is-busy"

    def field_of_each(name):
        return {each["observer"]: each[name] for each in installation.json("observers")["observers"]}

    with (
        installation.start("up", "shop:app", "--no-monitor"),
        installation.start("observe", "watchers:app", "--grace-seconds", "60") as watchers,
    ):
        installation.enqueue("greet", "greetings/ann", {"name": "ann"})
        wait_until(lambda: is_busy.exists() and field_of_each("processes").get("quick"))
        watchers.signal(signal.SIGTERM)
        wait_until(lambda: not field_of_each("processes").get("quick"))
        is_busy.unlink()
        watchers.end()
        assert field_of_each("lag_events")["slow"] == 0
