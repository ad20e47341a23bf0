"""The harness keeps the keys of purged jobs taken for as long as the application's settings say."""

import pytest

from tidelog import App, Settings, SettingsError
from tidelog.testing import Harness


async def greet(name: str) -> str:
    return f"hello {name}"


@pytest.fixture
def app():
    app = App()
    app.job("greet")(greet)
    return app


async def runs_with_one_key_every_other_day(app):
    async with Harness(app, schedules=False) as h:
        for _ in range(3):
            await h.enqueue("greet", {"name": "Ada"}, key="today")
            await h.advance(2 * 86_400)
        return sum(event.TYPE == "succeeded" for event in h.transitions())


async def test_the_harness_follows_the_setting_remember_and_no_other(app, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TIDELOG_KAFKA_CA_FILE", "missing.pem")
    assert await runs_with_one_key_every_other_day(app) == 1
    (tmp_path / "tidelog.toml").write_text('remember = "2d"')
    assert await runs_with_one_key_every_other_day(app) == 2
    monkeypatch.setenv("TIDELOG_REMEMBER", "1s")
    assert await runs_with_one_key_every_other_day(app) == 3
    monkeypatch.setenv("TIDELOG_REMEMBER", "soon")
    with pytest.raises(SettingsError, match="TIDELOG_REMEMBER"):
        Harness(app)


async def test_the_harness_follows_settings_that_the_application_was_given():
    app = App(Settings(remember="1s"))
    app.job("greet")(greet)
    assert await runs_with_one_key_every_other_day(app) == 3
