"""What `tidelog queues` and the page of a queue show of declared limits and their overrides."""

import re
import shlex

from markupsafe import escape

APP = """
from tidelog import App

app = App(name="hooks")
app.job("deliver", queue="declared")(lambda: None)
app.queue("declared", limit=20, key_limit=5, key_rate="100/90s burst 10", fair=True, retention="90d")
"""


def rows_of_limits(installation):
    """The cells of the queue's rows in the second table, by the name of the limit."""
    table = installation.run("queues").stdout.partition("to end the override")[2]
    rows = [re.split(r" {2,}", line.strip()) for line in table.splitlines()]
    return {row[1]: row[2:] for row in rows if row[0] == "declared"}


def test_an_override_is_shown_with_the_command_that_ends_it(site):
    installation = site.installation
    (installation.folder / "hooks.py").write_text(APP, encoding="utf-8")
    with installation.start("worker", "hooks:app") as worker:
        worker.expect("serves the queues declared")
        installation.enqueue("deliver", "declared/1")
        assert installation.ended("declared/1")["state"] == "Succeeded"
    rate = "100/90s burst 10"
    declared = {"limit": ["20"] * 2, "key_limit": ["5"] * 2, "key_rate": [rate] * 2, "fair": ["on"] * 2}
    declared["retention"] = ["90 d"] * 2
    assert rows_of_limits(installation) == declared

    for override in (
        "limit declared 2",
        "rate declared none --per-key",
        "rate declared 1/h",
        "fair declared off",
    ):
        done = installation.run(*override.split())
        assert (done.exit_code, "no override" in done.stderr) == (0, False)
    rows = rows_of_limits(installation)
    assert rows["limit"] == ["2", "20", "tidelog limit declared 20"]
    with site.api("declared", "view") as api, site.browser() as browser:
        shown = api.get("/api/v1/queues/declared").json()
        page = browser.get("/queues/declared").text
    assert (shown["declared"]["limit"], shown["overrides"]) == (20, ["limit", "rate", "key_rate", "fair"])
    assert "Jobs at once for each key: 5, as the code declares." in page
    assert "<strong>overridden</strong> with 2. The code declares 20." in page

    for name in shown["overrides"]:
        command = rows[name][2]
        assert f"<code>{escape(command)}</code>" in page
        done = installation.run(*shlex.split(command)[1:])
        assert (done.exit_code, "so it is no override" in done.stderr) == (0, name != "rate")
    assert rows_of_limits(installation) == declared
