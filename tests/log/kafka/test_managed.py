"""A broker with the restrictions of a managed service: a policy for topics, and OAuth with extensions."""

import subprocess
from pathlib import Path
from uuid import uuid4

import pytest
from tests.cli.running import Installation
from tests.providers import kafka_jars
from tests.providers.kafka_broker import JavaBroker, single_broker
from tests.providers.kafka_secured import make_listener, make_token
from tests.providers.ports import free_ports

from tidelog.log.address import open_log
from tidelog.log.topics import Topics

pytestmark = pytest.mark.long

EXTENSIONS = "logicalCluster=lkc-1,identityPoolId=pool-2"


@pytest.fixture(scope="module")
def broker(java, tmp_path_factory):  # noqa: ARG001
    folder = tmp_path_factory.mktemp("managed")
    javac = [kafka_jars.java(), "--module", "jdk.compiler/com.sun.tools.javac.Main", "-proc:none"]
    jars = ":".join(map(str, kafka_jars.jars().glob("*.jar")))
    subprocess.run([*javac, "-cp", jars, "-d", folder, Path(__file__).with_name("Managed.java")], check=True)
    plain, controller, port = free_ports(3)
    secured = make_listener(f"127.0.0.1:{port}", folder)
    properties = single_broker(plain, controller) | secured.properties()
    properties["create.topic.policy.class.name"] = "Managed$Topics"
    properties["listener.name.secured.oauthbearer.sasl.server.callback.handler.class"] = "Managed$SignIn"
    properties["listener.security.protocol.map"] += ",SECURED:SASL_SSL"
    for name in ("listeners", "advertised.listeners"):
        properties[name] += f",SECURED://{secured.address}"
    process = JavaBroker(folder, properties)
    process.address, process.secured = f"127.0.0.1:{plain}", secured
    process.start()
    yield process
    process.stop()


@pytest.fixture
def allowing(broker, postgres_dsn, tmp_path):
    """Makes an installation whose topics must have a retention within a range of days."""
    site = Installation.at(tmp_path).having(log=f"kafka://{broker.address}", postgres=postgres_dsn)
    return lambda days: site.having(prefix=f"days-{days}-{uuid4().hex}", partitions="1")


def run(site, *arguments, code=0):
    with site.start(*arguments) as process:
        assert process.end() == code, process.said
        return "\n".join(process.said)


def days_kept(site):
    kept = site.json("retention")["retention_seconds"]
    return {name.split(".")[-1]: seconds and seconds / 86_400 for name, seconds in kept.items()}


def run_a_job(site, job_id):
    with site.start("up", "shop:app", "--no-monitor") as up:
        up.expect("Tidelog is up")
        site.enqueue("greet", job_id, {"name": "Ann"})
        assert site.ended(job_id)["state"] == "Succeeded"
        up.stop()


@pytest.mark.parametrize(
    ("days", "history", "commands", "replies", "rejects"),
    [
        ("1-Infinity", None, 89, 1, 28),
        ("1-90-isr", 30, 89, 1, 28),
        ("0-90", 30, 89, 1 / 24, 28),
        ("0.5-3", 2, 3, 0.5, 3),
        ("1-30", 30, 29, 1, 28),
        ("8-14", 14, 13, 10, 14),
    ],
)
def test_init_fits_the_retention_to_a_policy(allowing, days, history, commands, replies, rejects):
    site = allowing(days).having(log_retention=f"{history}d" if history else "")
    said = run(site, "init")
    assert (".commands for 89 d, so they are kept for" in said) == (commands != 89)
    assert site.json("init")["topics_created"] == []
    assert days_kept(site) == {
        "transitions": history,
        "observer-dead-letters": history,
        "commands": commands,
        "links": commands,
        "replies": replies,
        "rejects": rejects,
    }
    assert ("If a policy" in site.run("doctor", "--only", "topics", "--json").stdout) == (rejects < 28)


@pytest.mark.parametrize("retention", ["", "forever", "91d", "2h"])
async def test_only_the_operator_chooses_the_retention_of_the_history(allowing, retention):
    site = allowing("1-90").having(log_retention=retention)
    said = run(site, "init", code=3)
    assert "retention.ms is out of range" in said
    assert "TIDELOG_LOG_RETENTION" in said
    names = [spec.name for spec in Topics(site.variables["TIDELOG_PREFIX"]).specs()]
    async with await open_log(site.variables["TIDELOG_LOG"]) as log:
        assert await log.describe_topics(names) == {}


def test_a_move_and_a_restore_use_the_setting_only_if_the_old_retention_is_refused(allowing, postgres_dsn):
    moved, restored, again = allowing("1-90"), allowing("1-14"), allowing("1-90")
    old = moved.having(log=postgres_dsn)
    run_a_job(old, "greetings/before")
    move = ("move-log", moved.variables["TIDELOG_LOG"], "--quiet-seconds", "1")
    assert "TIDELOG_LOG_RETENTION" in run(old, *move, code=3)
    run(old.having(log_retention="30d"), *move)
    run_a_job(moved, "greetings/moved")

    restore = ("restore", moved.variables["TIDELOG_PREFIX"])
    assert "TIDELOG_LOG_RETENTION" in run(restored, *restore, code=3)
    run(restored.having(log_retention="14d"), *restore)
    assert restored.events("greetings/before") == ["enqueued", "leased", "succeeded"]
    run(again.having(log_retention="14d"), *restore)
    assert [days_kept(each)["transitions"] for each in (moved, restored, again)] == [30, 14, 30]


def test_all_roles_send_the_sasl_extensions(allowing, broker, tmp_path, monkeypatch):
    (tmp_path / "managed_tokens.py").write_text(f"def token():\n    return {make_token()!r}")
    monkeypatch.syspath_prepend(tmp_path)
    site = allowing("1-14").having(
        log=f"kafka://{broker.secured.address}",
        log_retention="14d",
        kafka_security_protocol="SASL_SSL",
        kafka_ca_file=str(broker.secured.ca_file),
        kafka_sasl_mechanism="OAUTHBEARER",
        kafka_sasl_token_provider="managed_tokens:token",  # noqa: S106 - not a secret
    )
    said = run(site.having(kafka_sasl_extensions="logicalCluster=lkc-1"), "init", code=3)
    assert "identityPoolId: unknown" in said
    assert "TIDELOG_KAFKA_SASL_EXTENSIONS" in said
    run_a_job(site.having(kafka_sasl_extensions=EXTENSIONS), "greetings/1")
