"""Empty variables, `.env`, byte order marks and durations in the settings."""

import os
from datetime import timedelta

import pytest

from tidelog import Settings, SettingsError
from tidelog.monitor.security.access import AccessFile, MonitorError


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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_an_env_file_is_not_read_unasked_but_reported(folder, caplog, encoding):
    lines = ["TIDELOG_POSTGRES=postgresql://ann:sesame@db/shop", "export TIDELOG_PREFIX = 'shop'"]
    lines += ["set -a", "TIDELOG_LOG:postgresql://ann:sesame@db?sslmode=require"]
    (folder / ".env").write_bytes("\r\n".join(lines).encode(encoding))
    assert Settings().postgres.startswith("embedded:")
    (warning,) = caplog.messages
    assert ".env sets TIDELOG_POSTGRES, TIDELOG_PREFIX, but" in warning
    assert "--env-file .env" in warning
    assert "sesame" not in warning.lower()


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


def test_the_settings_file_may_have_a_byte_order_mark(folder):
    (folder / "tidelog.toml").write_bytes('prefix = "shop"\r\n'.encode("utf-8-sig"))
    assert Settings().prefix == "shop"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_files_in_utf_16_are_named_with_the_remedy(folder, caplog, encoding):
    (folder / ".env").write_text("TIDELOG_PREFIX=shop", encoding=encoding)
    Settings()
    assert "whether .env has settings, because it is not UTF-8. Save it as UTF-8" in caplog.text
    (folder / "tidelog.toml").write_text('prefix = "shop"', encoding=encoding)
    with pytest.raises(SettingsError, match=r"tidelog\.toml is not UTF-8\. Save it as UTF-8"):
        Settings()
    (folder / "monitor.toml").write_text(f'secret = "{"s" * 40}"', encoding=encoding)
    with pytest.raises(MonitorError, match="Save it as UTF-8"):
        AccessFile("monitor.toml").rules()


def test_the_access_file_may_have_a_byte_order_mark(folder):
    (folder / "monitor.toml").write_bytes(f'secret = "{"s" * 40}"\r\n'.encode("utf-8-sig"))
    file = AccessFile("monitor.toml")
    token = file.add_token("ci", "view", None)
    assert file.rules().token(token).name == "ci"


@pytest.mark.parametrize("week", ["1w", "6d 24h", timedelta(weeks=1), "604800s"])
def test_durations(week):
    assert Settings(retention_succeeded=week).retention_succeeded == 604_800


@pytest.mark.parametrize(
    ("name", "scheme"),
    [
        ("postgres", "embedded:"),
        ("log", "embedded:"),
        ("log", "sqlite:"),
        ("store", ""),
        ("monitor_access", ""),
        ("kafka_ca_file", ""),
    ],
)
def test_a_tilde_is_the_home_directory_and_never_hides_data_in_a_folder_of_that_name(
    folder, monkeypatch, name, scheme
):
    def read(path):
        (folder / "tidelog.toml").write_text(f'{name} = "{scheme}{path}"')
        settings = Settings()
        return str(settings.sqlite_log or getattr(settings, name).removeprefix(scheme))

    monkeypatch.setenv("HOME", f"{folder}/home")
    (folder / "~").mkdir()
    (folder / "home").mkdir()
    (folder / "home" / "data").touch()
    assert read("~/data") == f"{folder}/home/data"

    (folder / "~" / "data").touch()
    with pytest.raises(SettingsError, match=f"write the path as {folder}/~/data. Otherwise, write it as"):
        read("~/data")
    assert read(f"{folder}/~/data") == read("./~/data") == f"{folder}/~/data"


def test_a_path_may_be_an_object_and_a_misspelt_argument_is_refused(folder):
    assert Settings(store=folder / "store").store == f"{folder}/store"
    with pytest.raises(SettingsError, match="'postgress' of Settings is not a setting") as refusal:
        Settings(postgress="postgresql://ann:sesame@db")
    assert "sesame" not in str(refusal.value)


def test_a_file_that_cannot_be_reached_is_not_taken_for_missing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tidelog.toml").symlink_to("tidelog.toml")  # unlike a closed folder, it stops root too
    with pytest.raises(SettingsError, match=r"tidelog\.toml cannot be read: .*symbolic links"):
        Settings()
