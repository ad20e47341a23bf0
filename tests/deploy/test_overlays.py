"""Overlays on the Kustomize base, as the manual shows them."""

import os
import re
from uuid import uuid4

import pytest
from tests.deploy.containers import DEPLOY, kustomize
from tests.packaging.tools import ROOT

pytestmark = pytest.mark.usefixtures("kubectl")

MANUAL = (ROOT / "docs/deploying.md").read_text(encoding="utf-8")
BLOCKS = dict(re.findall(r'```text title="(.*)"\n((?:.*\n)*?)```', MANUAL))
COMPONENT = "app.kubernetes.io/component"
ORDER = [{"init"}, {"projector"}, {"engine", "monitor"}, {"worker", "observer"}]
PREFIX = "namePrefix: shop-\n"
SECRETS = """\
secretGenerator:
  - { name: tidelog, literals: [TIDELOG_PREFIX=shop] }
  - { name: tidelog-engine-settings, literals: [TIDELOG_KAFKA_SASL_USERNAME=engine] }
"""


@pytest.fixture
def render(tmp_path):
    def render(*parts: str, tag: str = "0.13.0"):
        folder = tmp_path / uuid4().hex
        folder.mkdir()
        text = "".join([BLOCKS["Overlay"], *parts]).replace("0.13.0", tag)
        text = text.replace("../tidelog/deploy", os.path.relpath(DEPLOY, folder))
        (folder / "kustomization.yaml").write_text(text, encoding="utf-8")
        return kustomize(folder)

    return render


def component(resource):
    return resource["metadata"].get("labels", {}).get(COMPONENT)


def pods(resources):
    return {component(each): each["spec"]["template"]["spec"] for each in resources if component(each)}


def names(resources, kind):
    return [each["metadata"]["name"] for each in resources if each["kind"] == kind]


def test_the_overlay_replaces_the_images_and_can_remove_the_scaler(render) -> None:
    resources = render(BLOCKS["Overlay, continued"])
    images = {pod["containers"][0]["image"] for pod in pods(resources).values()}
    assert images == {"registry.example/tidelog:0.13.0", "registry.example/shop:1"}
    assert not names(resources, "ScaledObject")


def test_the_engines_can_get_larger_disks(render) -> None:
    (engine,) = [one for one in render(BLOCKS["Patch for the engines"]) if one["kind"] == "StatefulSet"]
    assert engine["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"] == {"storage": "55Gi"}


def test_the_scaler_follows_a_name_prefix_even_if_the_overlay_has_renamed_its_target(render) -> None:
    patch = "- { op: replace, path: /spec/scaleTargetRef/name, value: shop-tidelog-worker }"
    for renaming in ("", f"patches: [{{ target: {{ kind: ScaledObject }}, patch: '{patch}' }}]"):
        (scaler,) = [each for each in render(PREFIX, renaming) if each["kind"] == "ScaledObject"]
        assert scaler["spec"]["scaleTargetRef"] == {"name": "shop-tidelog-worker"}


def test_a_role_reads_its_own_secret_after_the_shared_one(render) -> None:
    resources = render(PREFIX, SECRETS)
    shared, own = sorted(names(resources, "Secret"), key=len)
    for role, pod in pods(resources).items():
        read = [each["secretRef"]["name"] for each in pod["containers"][0]["envFrom"]]
        assert read == [shared, own if role == "engine" else f"tidelog-{role}-settings"]


@pytest.mark.parametrize("user", [20002, None])
def test_tls_files_and_another_user_reach_all_pods_and_replace_nothing(render, user) -> None:
    patched = pods(render(BLOCKS["Patch for all pods"].replace("20002", str(user or "null"))))
    for role, before in pods(kustomize()).items():
        pod = patched[role]
        assert pod["securityContext"].get("runAsUser") == user
        assert pod["securityContext"]["runAsNonRoot"]
        assert pod["volumes"][1:] == before["volumes"]
        (new,), (old,) = pod["containers"], before["containers"]
        assert (new["volumeMounts"][1:], new["env"][4:]) == (old["volumeMounts"], old.get("env", []))


def test_the_monitor_can_stay_ready_while_kafka_is_down(render) -> None:
    (monitor,) = pods(render(PREFIX, BLOCKS["Patch for the monitor"]))["monitor"]["containers"]
    assert {value["httpGet"]["path"] for key, value in monitor.items() if "Probe" in key} == {"/healthz"}


def test_a_new_tag_can_make_a_new_job(render) -> None:
    for tag in ("0.13.0", "0.13.1-2"):
        resources = render(PREFIX, BLOCKS["A Job for each tag"], tag=tag)
        assert names(resources, "Job") == [f"shop-tidelog-init-{tag}"]


def test_the_waves_of_argo_cd_upgrade_the_schemas_first_and_the_workers_last(render) -> None:
    waves = [[] for _ in range(6)]
    for each in render(PREFIX, SECRETS, BLOCKS["Argo CD"]):
        waves[int(each["metadata"].get("annotations", {}).get("argocd.argoproj.io/sync-wave", 0))].append(
            each
        )
    assert [set(pods(wave)) for wave in waves[1:5]] == ORDER
    assert {each["kind"] for each in waves[0]} == {"Secret", "Service"}
    assert {each["kind"] for each in waves[5]} == {"ScaledObject", "PodDisruptionBudget"}
    (job,) = waves[1]
    assert job["metadata"]["annotations"]["argocd.argoproj.io/hook"] == "Sync"
    assert "ttlSecondsAfterFinished" not in job["spec"]
    assert "argocd" not in str(kustomize()), "overlays may have waves of their own"
