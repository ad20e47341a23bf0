"""Reading settings from the environment and from `tidelog.toml`, and the messages about invalid ones."""

import os
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from tidelog.core.state.retention import Retention
from tidelog.log.kafka.options import KafkaOptions, KafkaReplication, KafkaSecurity
from tidelog.settings import Settings, SettingsError
from tidelog_events.instants import SECOND, Micros
from tidelog_projections.tables.history import History

HOUR = 3_600
KAFKA = "kafka://one:9092"
SESAME = "open sesame"

SetVariables = Callable[..., None]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A working directory without a settings file, and an environment without our variables."""
    for name in list(os.environ):
        if name.upper().startswith("TIDELOG_"):
            monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def set_variables(monkeypatch: pytest.MonkeyPatch) -> SetVariables:
    """Sets `TIDELOG_<NAME>` variables."""

    def set_them(**variables: str) -> None:
        for name, value in variables.items():
            monkeypatch.setenv(f"TIDELOG_{name}", value)

    return set_them


def test_by_default_everything_is_embedded(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    settings = Settings()

    assert settings.log == settings.postgres == f"embedded:{folder}/.tidelog/postgres"
    assert (settings.prefix, settings.partitions) == ("tidelog", 12)
    assert settings.retention == Retention(remember=Micros(90 * 24 * 3_600 * SECOND))
    assert settings.history is History.DETAIL
    assert settings.archive is False
    assert settings.kafka is None
    assert Settings(log=KAFKA).kafka == KafkaOptions()
    assert caplog.records == []


def test_relative_paths_become_absolute(folder: Path, set_variables: SetVariables) -> None:
    (folder / "ca.pem").touch()
    (folder / "tidelog.toml").write_text('log = "embedded:data/log"\nkafka_ca_file = "ca.pem"\n')
    set_variables(POSTGRES="embedded:data/postgres")
    settings = Settings()

    assert settings.log == f"embedded:{folder}/data/log"
    assert settings.postgres == f"embedded:{folder}/data/postgres"
    assert settings.kafka_ca_file == f"{folder}/ca.pem"


def test_variables_are_read(set_variables: SetVariables) -> None:
    set_variables(
        LOG="kafka://one:9092,two:9092",
        POSTGRES="postgresql://me:secret@db/jobs",
        PREFIX="prod.tidelog",
        PARTITIONS="24",
        RETENTION_SUCCEEDED="90s",
        RETENTION_CANCELLED="1.5h",
        RETENTION_DEAD_LETTERED="30d",
        RETENTION_QUARANTINED="45 m",
        REMEMBER="365d",
        HISTORY="off",
        ARCHIVE="on",
        KAFKA_SECURITY_PROTOCOL="SASL_PLAINTEXT",
        KAFKA_SASL_MECHANISM="SCRAM-SHA-512",
        KAFKA_SASL_USERNAME="ann",
        KAFKA_SASL_PASSWORD=SESAME,
        KAFKA_REPLICATION_FACTOR="5",
        KAFKA_MIN_INSYNC_REPLICAS="3",
    )
    settings = Settings()

    assert settings.log == "kafka://one:9092,two:9092"
    assert settings.postgres == "postgresql://me:secret@db/jobs"
    assert settings.topics.commands == "prod.tidelog.commands"
    assert settings.partitions == 24
    assert settings.retention == Retention(
        succeeded=Micros(90 * SECOND),
        cancelled=Micros(5_400 * SECOND),
        dead_lettered=Micros(30 * 24 * HOUR * SECOND),
        quarantined=Micros(45 * 60 * SECOND),
        remember=Micros(365 * 24 * HOUR * SECOND),
    )
    assert settings.history is History.OFF
    assert settings.archive is True
    assert settings.kafka == KafkaOptions(
        KafkaSecurity("SASL_PLAINTEXT", mechanism="SCRAM-SHA-512", username="ann", password=SESAME),
        KafkaReplication(5, 3),
    )
    for shown in (repr(settings), str(settings), repr(settings.kafka)):
        assert "secret" not in shown
        assert SESAME not in shown


@pytest.mark.parametrize(
    "name", [name for name in Settings.model_fields if re.search("retention|remember|grace", name)]
)
def test_a_number_without_a_unit_deletes_nothing(folder, set_variables, name):
    refusal = "needs a unit: 7200s for seconds, 7200h for hours, or 7200d for days"
    with pytest.raises(SettingsError, match=refusal):
        Settings(**{name: 7200})
    (folder / "tidelog.toml").write_text(f"{name} = 7200")
    with pytest.raises(SettingsError, match=refusal):
        Settings()
    set_variables(**{name.upper(): "7200"})
    with pytest.raises(SettingsError, match=f"TIDELOG_{name.upper()}='7200': {refusal}"):
        Settings()
    copy = Settings(**Settings(**{name: "7200s"}).model_dump())
    assert getattr(copy, name) == 7200


def test_arguments_override_variables_which_override_the_file(
    folder: Path, set_variables: SetVariables
) -> None:
    (folder / "tidelog.toml").write_text(
        'prefix = "file"\npartitions = 3\nhistory = "transitions"\nretention_succeeded = "60s"\n'
    )
    set_variables(PARTITIONS="4", HISTORY="off")
    settings = Settings(history=History.DETAIL)

    assert (settings.prefix, settings.partitions, settings.history) == ("file", 4, History.DETAIL)
    assert settings.retention_succeeded == 60


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"LOG": "kafka:"}, r"TIDELOG_LOG: must start with postgresql://.* or kafka://"),
        ({"LOG": "embedded:"}, r"TIDELOG_LOG: must .* followed by an address"),
        ({"POSTGRES": "mysql://me:secret@db"}, r"TIDELOG_POSTGRES: must start with postgresql://[^;]*$"),
        ({"PREFIX": "a b"}, r"TIDELOG_PREFIX='a b': must be 1 to 100 characters"),
        ({"PARTITIONS": "0"}, r"TIDELOG_PARTITIONS='0': must be greater than or equal to 1"),
        (
            {"PARTITIONS": "x", "HISTORY": "y"},
            r"TIDELOG_PARTITIONS='x': .*; TIDELOG_HISTORY='y': must be 'off', ",
        ),
        ({"RETENTION_SUCCEEDED": "2 months"}, r"'2 months': .* m means minutes, so write months"),
        ({"RETENTION_CANCELLED": "0s"}, r"TIDELOG_RETENTION_CANCELLED='0s': must be more than 0"),
        ({"PROJECTION_DELAY": "500"}, r"TIDELOG_PROJECTION_DELAY='500': must be 0 to 1 seconds"),
        ({"ARCHIVE": "14d"}, r"TIDELOG_ARCHIVE='14d': must be on or off"),
        (
            {"KAFKA_SECURITY_PROTOCOL": "TLS"},
            r"TIDELOG_KAFKA_SECURITY_PROTOCOL='TLS': must be 'PLAINTEXT', 'SSL'",
        ),
        ({"KAFKA_CA_FILE": "nowhere.pem"}, r"TIDELOG_KAFKA_CA_FILE='nowhere.pem': this file does not exist"),
        ({"KAFKA_SASL_TOKEN_PROVIDER": "a.secret.token"}, r"TOKEN_PROVIDER: must name a function"),
        (
            {"LOG": KAFKA, "KAFKA_SECURITY_PROTOCOL": "SASL_SSL", "KAFKA_SASL_MECHANISM": "OAUTHBEARER"},
            r"^[^;]*TIDELOG_KAFKA_SASL_TOKEN_PROVIDER .* is missing[^;]*$",
        ),
        (
            {"LOG": KAFKA, "KAFKA_REPLICATION_FACTOR": "2", "KAFKA_MIN_INSYNC_REPLICAS": "3"},
            r"TIDELOG_KAFKA_MIN_INSYNC_REPLICAS='3': must be at most the replication factor, 2",
        ),
        (
            {"LOG": KAFKA, "KAFKA_SECURITY_PROTOCOL": "SASL_SSL", "KAFKA_SASL_USERNAME": "ann"},
            r"TIDELOG_KAFKA_SASL_PASSWORD \(kafka_sasl_password in tidelog.toml\) is missing",
        ),
        (
            {"LOG": KAFKA, "KAFKA_SECURITY_PROTOCOL": "SSL", "KAFKA_CA_FILE": "text.pem"},
            r"TIDELOG_KAFKA_CA_FILE='text.pem': .* must be readable PEM",
        ),
        (
            {"LOG": KAFKA, "KAFKA_SECURITY_PROTOCOL": "SSL", "KAFKA_KEY_FILE": "text.pem"},
            r"TIDELOG_KAFKA_CERTIFICATE_FILE .* is missing",
        ),
    ],
)
def test_invalid_variables_are_named(
    variables: dict[str, str], message: str, folder: Path, set_variables: SetVariables
) -> None:
    (folder / "text.pem").write_text("not a certificate")
    set_variables(**variables)
    with pytest.raises(SettingsError, match=message) as caught:
        Settings()
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"partitions = true", r"TIDELOG_PARTITIONS \(partitions in tidelog.toml\): must be a whole number"),
        (b"retention_succeeded = false", r"\(retention_succeeded in tidelog.toml\): must be"),
        (b"partitions = ", r"tidelog\.toml is not valid TOML"),
        (b"\xff", r"tidelog\.toml is not UTF-8"),
    ],
)
def test_errors_in_the_file_are_named(folder: Path, content: bytes, message: str) -> None:
    (folder / "tidelog.toml").write_bytes(content)
    with pytest.raises(SettingsError, match=message):
        Settings()


def test_the_variables_of_a_service_in_kubernetes_are_not_reported(
    set_variables: SetVariables, caplog: pytest.LogCaptureFixture
) -> None:
    address = "tcp://10.0.0.7:8000"
    link = {"SERVICE_HOST": "10.0.0.7", "SERVICE_PORT": "8000", "SERVICE_PORT_HTTP_API": "8000"}
    link |= {"PORT": address, "PORT_8000_TCP": address, "PORT_8000_TCP_ADDR": "10.0.0.7"}
    link |= {"PORT_8000_TCP_PORT": "8000", "PORT_53_UDP_PROTO": "udp"}
    set_variables(**link, **{f"MONITOR_{name}": value for name, value in link.items()})
    Settings()
    assert caplog.messages == []
    set_variables(MONITOR_PORT="8000")
    Settings()
    assert ["TIDELOG_MONITOR_PORT is not a setting" in message for message in caplog.messages] == [True]


def test_no_variable_of_a_service_in_kubernetes_can_be_taken_for_a_setting() -> None:
    # A setting `monitor_port` would get "tcp://10.0.0.7:8377" beside a Service `tidelog-monitor`.
    assert [name for name in Settings.model_fields if {"port", "service"} & set(name.split("_"))] == []


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("postgress", "postgres"),
        ("postgres_url", "postgres"),
        ("log_url", "log"),
        ("perfix", "prefix"),
        ("succeeded_retention", "retention_succeeded"),
        ("historry", "history"),
        ("retention_dead_letters", "retention_dead_lettered"),
        ("retention-succeeded", "retention_succeeded"),
        ("tidelog_prefix", "prefix"),
    ],
)
def test_a_misspelt_name_stops_the_start(name, meant, folder, set_variables) -> None:
    resembles = rf"is not a setting of Tidelog, but resembles TIDELOG_{meant.upper()} \({meant} in"
    value = "postgresql://db.example/shop" if name.endswith("url") else "90d"
    (folder / "tidelog.toml").write_text(f'{name} = "{value}"\n')
    with pytest.raises(SettingsError, match=f"The key '{name}' of tidelog.toml {resembles}"):
        Settings()
    (folder / "tidelog.toml").unlink()
    set_variables(**{name.upper(): value})
    with pytest.raises(SettingsError, match=f"The environment variable TIDELOG_{name.upper()} {resembles}"):
        Settings()


@pytest.mark.parametrize("text", ['[tidelog]\nretention_succeeded = "90d"', 'kafka.client_id = "shop"'])
def test_a_table_in_the_file_stops_the_start(text, folder) -> None:
    (folder / "tidelog.toml").write_text(text)
    with pytest.raises(SettingsError, match="settings belong at the top of the file"):
        Settings()


def test_the_names_of_a_later_release_and_of_the_application_are_only_logged(folder, set_variables, caplog):
    (folder / "tidelog.toml").write_text('kafka_linger = "5s"\nretention_audit = "1w"\n')
    set_variables(POSTGRES_DB="shop", TEST_KAFKA="1")
    Settings()

    ignored = "is not a setting of Tidelog and is ignored."
    assert caplog.messages == [
        f"The environment variable TIDELOG_POSTGRES_DB {ignored}",
        f"The key 'kafka_linger' of tidelog.toml {ignored}",
        f"The key 'retention_audit' of tidelog.toml {ignored}",
    ]


@pytest.mark.parametrize(
    ("log", "unused", "reason"),
    [
        ("embedded:/pg", ["REPLICATION_FACTOR", "SASL_USERNAME"], "the log is not Kafka"),
        (KAFKA, ["SASL_USERNAME"], "the protocol is PLAINTEXT"),
    ],
)
def test_kafka_settings_without_effect_are_logged(
    log: str, unused: list[str], reason: str, set_variables: SetVariables, caplog: pytest.LogCaptureFixture
) -> None:
    set_variables(LOG=log, KAFKA_SASL_USERNAME="ann", KAFKA_REPLICATION_FACTOR="3")
    Settings()
    assert [record.message for record in caplog.records] == [
        f"TIDELOG_KAFKA_{name} (kafka_{name.lower()} in tidelog.toml) has no effect: {reason}."
        for name in unused
    ]


@pytest.mark.parametrize(
    "name",
    [
        "shortcut",
        "keep_for_repair",
        "monitor_stable_errors",
        "large_values_within_timeout",
        "monitor_anonymous",
    ],
)
def test_a_deleted_setting_is_reported_like_any_unknown_name(name, set_variables, caplog) -> None:
    defaults = Settings()
    assert Settings(**{name: False}) == defaults
    set_variables(**{name.upper(): "off"})
    assert Settings() == defaults
    argument, variable = caplog.messages
    assert f"{name!r} of Settings is not a setting of Tidelog and is ignored" in argument
    assert f"TIDELOG_{name.upper()} is not a setting of Tidelog and is ignored" in variable


@pytest.mark.parametrize(("on", "off"), [("on", "off"), ("True", "FALSE"), ("1", "0"), ("yes", "no")])
def test_a_switch_has_the_usual_spellings(on, off, set_variables) -> None:
    set_variables(ARCHIVE=on, STANDBY_COPIES=off)
    assert (Settings().archive, Settings().standby_copies) == (True, False)


@pytest.mark.parametrize(
    "text",
    [
        "cluster=lkc-1,poolId=a=",
        " cluster = 'lkc-1', poolId=\"a=\",\n",
        '{"cluster": "lkc-1", "poolId": "a="}',
        "",
    ],
)
def test_the_spellings_of_sasl_extensions(
    text: str, folder: Path, set_variables: SetVariables, caplog
) -> None:
    set_variables(LOG=KAFKA, KAFKA_SASL_EXTENSIONS=text)
    if not text:
        (folder / "tidelog.toml").write_text('kafka_sasl_extensions = { cluster = "lkc-1", poolId = "a=" }')
    settings = Settings()
    assert dict(settings.kafka.security.extensions) == {"cluster": "lkc-1", "poolId": "a="}
    assert "(kafka_sasl_extensions in tidelog.toml) has no effect" in caplog.text
    assert Settings(**settings.model_dump()).kafka == settings.kafka


@pytest.mark.parametrize(
    "wrong",
    [
        "lkc-1",
        "a=",
        'a=""',
        "extension_logicalCluster=1",
        "auth=1",
        "a=1,a=2",
        "a=1\x01b=2",
        "a=é",
        "{",
        1,
        {"a": None},
    ],
)
def test_sasl_extensions_that_no_broker_accepts_are_rejected(wrong: object) -> None:
    with pytest.raises(SettingsError, match=r"KAFKA_SASL_EXTENSIONS.*must be pairs such as"):
        Settings(kafka_sasl_extensions=wrong)


def test_public_classes_keep_the_module_that_pickles_and_stored_errors_name() -> None:
    assert {Settings.__module__, SettingsError.__module__} == {"tidelog.settings"}
