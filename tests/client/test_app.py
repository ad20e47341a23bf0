"""How an `App` finds its settings and its log."""

from pathlib import Path

import pytest

from tidelog import App, Settings, SettingsError
from tidelog.log.address import open_log
from tidelog.log.port import LogNotFound, UnknownTopic


def test_settings_are_read_when_they_are_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIDELOG_PARTITIONS", "none")
    app = App()
    with pytest.raises(SettingsError, match="TIDELOG_PARTITIONS"):
        _ = app.settings


async def test_client_needs_a_log_with_topics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, postgres_dsn: str
) -> None:
    """A client creates neither, because it may have been started in the wrong folder."""
    monkeypatch.delenv("TIDELOG_LOG", raising=False)
    monkeypatch.delenv("TIDELOG_POSTGRES", raising=False)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(LogNotFound, match=rf"{tmp_path}/\.tidelog/postgres.*TIDELOG_POSTGRES"):
        async with App().client():
            pass
    assert not (tmp_path / ".tidelog").exists()

    settings = Settings(log=postgres_dsn)
    async with await open_log(settings.log):
        pass
    with pytest.raises(UnknownTopic, match=r"tidelog init.*TIDELOG_LOG"):
        async with App(settings).client():
            pass
