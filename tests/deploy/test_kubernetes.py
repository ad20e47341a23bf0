"""The Kustomize base, checked and run without a cluster."""

import json
import re
from dataclasses import replace

import pytest
from tests.deploy.containers import DEPLOY, SECONDS, Container, Host, kustomize
from tests.packaging.tools import run
from tests.providers import packages
from tests.providers.ports import free_ports
from tests.providers.waiting import wait_until

from tidelog.roles.worker.settings import WorkerSettings

pytestmark = pytest.mark.usefixtures("kubectl")

ROLES = {"engine", "projector", "worker", "observer", "monitor"}
SECRET = {"TIDELOG_LOG": "kafka://broker:9092", "TIDELOG_POSTGRES": "postgresql://shop@db/shop"}


def of_kind(*kinds: str, folder=DEPLOY):
    found = [each for each in kustomize(folder) if each["kind"] in kinds]
    return {each["metadata"]["name"].removeprefix("tidelog-"): each["spec"] for each in found}


def workloads(folder=DEPLOY):
    return of_kind("Job", "Deployment", "StatefulSet", folder=folder)


def container_of(name: str):
    (container,) = workloads()[name]["template"]["spec"]["containers"]
    return container


def test_the_resources_match_the_schemas_of_kubernetes(tmp_path) -> None:
    built_in = [each for each in kustomize() if each["kind"] != "ScaledObject"]
    (tmp_path / "all.yaml").write_text("\n---\n".join(map(json.dumps, built_in)), encoding="utf-8")
    run("kubernetes-validate", "--strict", "--kubernetes-version", "1.32", str(tmp_path / "all.yaml"))


def test_pods_have_no_privileges_and_have_resources_and_time_to_stop() -> None:
    assert workloads().keys() == ROLES | {"init"}
    for name, workload in workloads().items():
        pod, container = workload["template"]["spec"], container_of(name)
        assert pod["terminationGracePeriodSeconds"] >= 2 * WorkerSettings().grace_seconds
        assert pod["securityContext"]["runAsNonRoot"]
        assert container["securityContext"] == {
            "readOnlyRootFilesystem": True,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
        }
        assert container["resources"]["requests"].keys() == {"cpu", "memory"}
        assert container["resources"]["limits"].keys() == {"memory"}
        paths = {key: value["httpGet"]["path"] for key, value in container.items() if key.endswith("Probe")}
        probes = {"startupProbe": "/healthz", "livenessProbe": "/healthz", "readinessProbe": "/readyz"}
        assert paths == (probes if name in ROLES else {})


def test_each_budget_and_service_selects_the_pods_of_its_role() -> None:
    budgets = {name: each["selector"]["matchLabels"] for name, each in of_kind("PodDisruptionBudget").items()}
    assert budgets.keys() == ROLES
    services = {name: each["selector"] for name, each in of_kind("Service").items()}
    labels = {name: each["template"]["metadata"]["labels"] for name, each in workloads().items()}
    for name, selector in (*budgets.items(), *services.items()):
        assert [role for role in labels if selector.items() <= labels[role].items()] == [name]


def test_keda_scales_the_workers_by_the_demand_of_their_queues(promtool, tmp_path) -> None:
    scaler = of_kind("ScaledObject")["worker"]
    assert scaler["scaleTargetRef"] == {"name": "tidelog-worker"}
    assert "replicas" not in of_kind("Deployment")["worker"]  # each `apply` would reset them
    trigger, arguments = scaler["triggers"][0]["metadata"], container_of("worker")["args"]
    assert trigger["threshold"] == arguments[arguments.index("--concurrency") + 1]

    example = (DEPLOY / "example/shop.py").read_text(encoding="utf-8")
    queues = sorted(set(re.findall(r'@app.job\(.*queue="(\w+)"', example)))
    engine = {"series": "tidelog_engine_partitions", "values": "12"}
    demands = [
        {"series": f'tidelog_queue_demand_jobs{{queue="{queue}", instance="{instance}"}}', "values": "7"}
        for queue in (*queues, "of-other-workers")
        for instance in ("old-owner", "new-owner")
    ]
    cases = [([engine, *demands], [7 * len(queues)]), ([engine], [0]), (demands, [])]
    tests = [
        {
            "interval": "1m",
            "input_series": series,
            "promql_expr_test": [
                {"expr": trigger["query"], "exp_samples": [{"value": value} for value in values]}
            ],
        }
        for series, values in cases
    ]
    (tmp_path / "tests.yml").write_text(json.dumps({"tests": tests}), encoding="utf-8")
    packages.run([promtool, "test", "rules", str(tmp_path / "tests.yml")], seconds=60)


def service_links() -> dict[str, str]:
    """The variables that the kubelet sets for the base's Services, and for a user's with similar names."""
    ports = {name: each["ports"][0]["port"] for name, each in of_kind("Service").items()}
    variables = {}
    for name, port in (ports | {"postgres": 5432, "kafka": 9092, "log": 9092}).items():
        url, at = f"tcp://10.96.0.7:{port}", f"PORT_{port}_TCP"
        link = {"SERVICE_HOST": "10.96.0.7", "SERVICE_PORT": port, "SERVICE_PORT_HTTP": port, "PORT": url}
        link |= {at: url, f"{at}_PROTO": "tcp", f"{at}_PORT": port, f"{at}_ADDR": "10.96.0.7"}
        variables |= {f"TIDELOG_{name.upper()}_{key}": str(value) for key, value in link.items()}
    return variables


def pods() -> dict[str, Container]:
    found = {}
    for name, workload in workloads().items():
        container = container_of(name)
        own = {"name": f"tidelog-{name}-settings", "optional": True}
        assert container["envFrom"] == [{"secretRef": {"name": "tidelog"}}, {"secretRef": own}]
        volumes = {each["name"]: each for each in workload["template"]["spec"]["volumes"]}
        volumes |= {each["metadata"]["name"]: each for each in workload.get("volumeClaimTemplates", ())}
        mounts = {}
        for mount in container["volumeMounts"]:
            secret = volumes[mount["name"]].get("secret", {}).get("secretName")
            mounts[mount["mountPath"]] = secret or mount["name"] + "-{replica}"
        ports = {port["name"]: port["containerPort"] for port in container.get("ports", ())}
        requests = [value["httpGet"] for key, value in container.items() if key.endswith("Probe")]
        found[name] = Container(
            name,
            ["tidelog", *container["args"]],
            service_links() | SECRET | {each["name"]: each["value"] for each in container.get("env", ())},
            mounts,
            DEPLOY / "example" if container["image"] == "shop:local" else None,
            [f"http://127.0.0.1:{ports[request['port']]}{request['path']}" for request in requests],
            workload.get("replicas", 1),
            frozenset(mount["mountPath"] for mount in container["volumeMounts"] if mount.get("readOnly")),
        )
    return found


@pytest.mark.long
def test_the_pods_wait_for_the_init_job_and_then_run_the_example(host: Host) -> None:
    containers = pods()
    token = host.run(
        replace(containers["monitor"], read_only=frozenset()), "monitor", "token", "admin"
    ).strip()
    worker = containers["worker"]  # child processes write their metrics to files
    containers["processes"] = replace(worker, name="processes", command=[*worker.command, "--processes", "2"])
    host.start_roles(containers)
    for running in host.running:
        alive = [probe for probe in running.container.probes if probe.endswith("/healthz")]
        only_alive = replace(running, container=replace(running.container, probes=alive))
        wait_until(lambda only_alive=only_alive: host.is_healthy(only_alive), SECONDS)
        assert not host.is_healthy(running)
    host.run(containers["init"])
    host.wait_until_healthy()

    host.installation.enqueue("send-invoice", "billing/42", {"order_id": "42"})
    assert host.ended("billing/42")["output"] == {"sent": "42", "attempt": 1}
    assert host.get("monitor", 8377, "/api/v1/jobs/billing/42", token)["state"] == "Succeeded"
    assert list(host.folder.glob("volumes/store-engine-*/store/*/CURRENT"))
    host.down()


@pytest.mark.long
def test_the_monitor_is_healthy_and_shows_jobs_while_kafka_is_down(host: Host) -> None:
    containers = pods()
    monitor = replace(containers["monitor"], replicas=1, probes=["http://127.0.0.1:8377/healthz"])
    host.run(containers["init"])
    token = host.run(replace(monitor, read_only=frozenset()), "monitor", "token", "admin").strip()
    host.kafka = f"kafka://127.0.0.1:{free_ports(1)[0]}"
    host.start_roles({"monitor": monitor})
    host.wait_until_healthy()
    assert host.get("monitor", 8377, "/api/v1/jobs", token)["jobs"] == []
