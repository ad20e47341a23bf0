"""Empty variables, `.env`, byte order marks and durations in the settings."""

import os
from datetime import timedelta

import pytest

from tidelog import Settings, SettingsError
from tidelog.monitor.security.access import AccessFile


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.upper().startswith("TIDELOG_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_an_empty_variable_is_not_set(folder, monkeypatch, caplog):
    (folder / "tidelog.toml").write_text('prefix = "shop"')
    unset = Settings()
    for field in Settings.model_fields:
        monkeypatch.setenv(f"TIDELOG_{field.upper()}", "")
    assert Settings() == unset
    assert (unset.prefix, caplog.messages) == ("shop", [])
    (folder / "tidelog.toml").write_text("partitions = 0")
    with pytest.raises(SettingsError, match=r"partitions in tidelog\.toml"):
        Settings()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_an_env_file_is_not_read_unasked_but_reported(folder, caplog, encoding):
    lines = ["TIDELOG_POSTGRES=postgresql://ann:sesame@db/shop", "export TIDELOG_PREFIX = 'shop'"]
    (folder / ".env").write_bytes("\r\n".join(lines).encode(encoding))
    assert Settings().postgres.startswith("embedded:")
    (warning,) = caplog.messages
    assert ".env sets TIDELOG_POSTGRES, TIDELOG_PREFIX, but" in warning
    assert "--env-file .env" in warning
    assert "sesame" not in warning


def test_an_env_file_that_changes_nothing_is_not_reported(folder, monkeypatch, caplog):
    (folder / ".env").mkdir()  # a virtual environment
    Settings()
    (folder / ".env").rmdir()
    (folder / ".env").write_text(
        'A=1\n# TIDELOG_LOG=x\nTIDELOG_STORE=\nTIDELOG_OUTBOX=""\nTIDELOG_PREFIX=a\nTIDELOG_PARTITIONS=2\n'
    )
    monkeypatch.setenv("TIDELOG_PREFIX", "a")
    Settings(partitions=2)
    assert caplog.messages == []


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_the_settings_file_may_have_a_byte_order_mark(folder, encoding):
    (folder / "tidelog.toml").write_bytes('prefix = "shop"\r\n'.encode(encoding))
    assert Settings().prefix == "shop"


def test_the_access_file_may_have_a_byte_order_mark(folder):
    (folder / "monitor.toml").write_bytes(f'secret = "{"s" * 40}"\r\n'.encode("utf-8-sig"))
    file = AccessFile("monitor.toml")
    token = file.add_token("ci", "view", None)
    assert file.rules().token(token).name == "ci"


@pytest.mark.parametrize("week", ["1w", "6d 24h", timedelta(weeks=1), 604_800])
def test_durations(week):
    assert Settings(retention_succeeded=week).retention_succeeded == 604_800


@pytest.mark.parametrize(
    ("name", "scheme"),
    [
        ("postgres", "embedded:"),
        ("log", "embedded:"),
        ("store", ""),
        ("monitor_access", ""),
        ("kafka_ca_file", ""),
    ],
)
def test_a_tilde_is_the_home_directory_unless_an_earlier_release_has_stored_data_under_it(
    folder, monkeypatch, name, scheme
):
    monkeypatch.setenv("HOME", f"{folder}/home")
    (folder / "tidelog.toml").write_text(f'{name} = "{scheme}~/data"')
    (folder / "~").mkdir()
    (folder / "home").mkdir()
    for parent in ("home", "~"):
        (folder / parent / "data").touch()
        assert getattr(Settings(), name) == f"{scheme}{folder}/{parent}/data"


def test_a_path_may_be_an_object_and_a_misspelt_argument_is_reported(folder, caplog):
    assert Settings(store=folder / "store", postgress="postgresql://ann:sesame@db").store == f"{folder}/store"
    (warning,) = caplog.messages
    assert "'postgress' of Settings is not a setting" in warning
    assert "sesame" not in warning
