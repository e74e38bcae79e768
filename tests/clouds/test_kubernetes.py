"""The provider `kubernetes`, called as the cluster calls it.

KUBERNETES_PROGRAMS can name a directory with etcd and kube-apiserver, for tests with a real API.
"""

import base64
import os
import shutil
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml
from kubernetes import client, config
from urllib3.exceptions import HTTPError

from tests import needs
from tests.clouds.kubelet import Kubelet
from tests.clouds.kubernetes_api import (
    ADMINISTRATOR,
    RefusedError,
    SimulatedApi,
    real_api,
)
from tests.kubernetes.node import search_path
from tests.rigs import certificates
from tests.rigs.cluster import Cluster
from tests.rigs.node_provider import TLS, Provider
from tests.rigs.programs import run_prismctl, run_program
from tests.rigs.waiting import wait_for

provider = Provider("kubernetes", {"template": "prism-cpu"})
succeed = provider.succeed
fail = provider.fail
CHART = Path(__file__).parents[2] / "deploy" / "helm" / "prism"


def chart() -> list[dict[str, Any]]:
    """Return the objects of the Helm chart with a node group."""
    group = "--set=nodeGroups.cpu.flags.runtime=fake"
    text = run_program("helm", "template", "prism", CHART, group).stdout
    return [each for each in yaml.safe_load_all(text) if each]


def write_settings(directory: Path, address: str, token: str) -> str:
    path = directory / f"kubeconfig-{token}"
    cluster = {"server": address}
    if address.startswith("https:"):
        cluster["certificate-authority"] = str(directory / "certificates" / "ca.pem")
    path.write_text(
        yaml.safe_dump(
            {
                "apiVersion": "v1",
                "kind": "Config",
                "current-context": "test",
                "contexts": [
                    {
                        "name": "test",
                        "context": {"cluster": "test", "user": "test", "namespace": "prism"},
                    }
                ],
                "clusters": [{"name": "test", "cluster": cluster}],
                "users": [{"name": "test", "user": {"token": token} if token else {}}],
            }
        )
    )
    return str(path)


def connect(directory: Path, address: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Let the provider use a server, and return a client for it."""
    path = write_settings(directory, address, ADMINISTRATOR)
    monkeypatch.setenv("KUBECONFIG", path)
    return client.CoreV1Api(config.new_client_from_config(path))


def create_template(core: Any) -> None:
    (template,) = (each for each in chart() if each["kind"] == "PodTemplate")
    core.create_namespaced_pod_template("prism", template)


@pytest.fixture
def api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SimulatedApi]:
    """A simulated server, which the provider uses."""
    with SimulatedApi().run() as server:
        create_template(connect(tmp_path, server.address, monkeypatch))
        yield server


@pytest.fixture(params=["simulated", "real"])
def core(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Any]:
    """A client of the server that the provider uses."""
    if request.param == "simulated":
        yield connect(tmp_path, request.getfixturevalue("api").address, monkeypatch)
        return
    names = ("etcd", "kube-apiserver", "openssl")
    needs.Need(
        ", ".join(names),
        lambda: all(shutil.which(each, path=search_path()) for each in names),
        "KUBERNETES_PROGRAMS=DIRECTORY make clouds",
    ).check()
    with real_api(tmp_path) as address:
        core = connect(tmp_path, address, monkeypatch)

        def is_ready() -> bool:
            try:
                core.create_namespace({"metadata": {"name": "prism"}})
            except (client.ApiException, HTTPError):
                return False
            return True

        wait_for("kube-apiserver", is_ready, timeout_s=100)
        create_template(core)
        yield core


def set_status(core: Any, name: str, **status: Any) -> None:
    core.patch_namespaced_pod_status(name, "prism", {"status": status})


def test_pods_start_once_and_are_listed_until_they_are_stopped(core: Any) -> None:
    provider.check_life_of_machines()


def test_an_evicted_pod_is_replaced_by_one_with_the_same_name(core: Any) -> None:
    succeed("start", "cpu-1", tls={"cpu-1": TLS})
    evicted = core.read_namespaced_pod("cpu-1", "prism").metadata.uid
    set_status(core, "cpu-1", phase="Failed", reason="Evicted")
    assert succeed("list") == []
    succeed("start", "cpu-1", tls={"cpu-1": TLS})
    assert succeed("list") == ["cpu-1"]
    assert core.read_namespaced_pod("cpu-1", "prism").metadata.uid != evicted


def test_a_pod_has_the_settings_of_its_template_and_its_own_certificate(core: Any) -> None:
    succeed("start", "cpu-1", tls={"cpu-1": TLS})
    template = core.read_namespaced_pod_template("prism-cpu", "prism")
    pod = core.read_namespaced_pod("cpu-1", "prism")
    labels = {"prism-cluster": "cl-1", "prism-group": "cpu"}
    assert pod.metadata.labels == {**template.template.metadata.labels, **labels}
    assert pod.metadata.annotations == template.template.metadata.annotations
    # A DaemonSet takes over pods that belong to nobody.
    (owner,) = pod.metadata.owner_references
    assert owner.uid == template.metadata.uid
    assert owner.controller
    ours = pod.spec.containers[0]
    theirs = template.template.spec.containers[0]
    assert ours.image == theirs.image
    assert ours.args == theirs.args
    assert ours.resources == theirs.resources
    variables = {each.name: each.value for each in ours.env}
    assert variables["PRISM_NAME"] == "cpu-1"
    assert variables["PRISM_CONTROL"] == "node1:8008,node2:8008"
    (volume,) = (each for each in pod.spec.volumes if each.name == "tls")
    secret = core.read_namespaced_secret(volume.secret.secret_name, "prism")
    assert [each.uid for each in secret.metadata.owner_references] == [pod.metadata.uid]
    files = {name: base64.b64decode(value).decode() for name, value in secret.data.items()}
    assert files == {"ca.crt": TLS["ca"], "tls.crt": TLS["cert"], "tls.key": TLS["key"]}


def names(api: SimulatedApi, kind: str) -> list[str]:
    return [name for known, name in api.objects if known == kind]


def test_a_secret_ends_with_its_pod_and_never_exists_alone(api: SimulatedApi) -> None:
    succeed("start", "cpu-1", tls={"cpu-1": TLS})
    assert len(names(api, "secrets")) == 1
    succeed("stop", "cpu-1")
    assert names(api, "pods") == names(api, "secrets") == []
    api.refusals["create secrets"] = RefusedError(403, "exceeded quota: few, limited: secrets=0")
    assert "has reached its quota few" in fail("start", "cpu-1", tls={"cpu-1": TLS})
    assert names(api, "pods") == []


def unschedulable(since: timedelta) -> dict[str, Any]:
    message = "0/3 nodes are available: 3 Insufficient cpu. preemption: 0/3 nodes are available."
    at = (datetime.now(UTC) - since).strftime("%Y-%m-%dT%H:%M:%SZ")
    return {
        "conditions": [
            {
                "type": "PodScheduled",
                "status": "False",
                "reason": "Unschedulable",
                "message": message,
                "lastTransitionTime": at,
            }
        ]
    }


def waiting(reason: str) -> dict[str, Any]:
    return {
        "containerStatuses": [
            {
                "name": "prism-agent",
                "image": "example.org/prism:1",
                "imageID": "",
                "ready": False,
                "restartCount": 0,
                "state": {"waiting": {"reason": reason}},
            }
        ]
    }


def test_a_pod_that_cannot_start_says_why(core: Any) -> None:
    succeed("start", "cpu-1")
    set_status(core, "cpu-1", **unschedulable(timedelta(0)), **waiting("ContainerCreating"))
    assert succeed("list") == ["cpu-1"]
    for status, problem in (
        (waiting("CrashLoopBackOff"), "! the pod cpu-1 keeps crashing"),
        (unschedulable(timedelta(minutes=4)), "no machine for the pod cpu-1: 0/3 nodes"),
    ):
        set_status(core, "cpu-1", **status)
        assert problem in succeed("list")[0]


def test_refused_starts_end_with_one_sentence(api: SimulatedApi) -> None:
    api.refusals["create pods"] = RefusedError(403, 'violates PodSecurity "baseline:latest"')
    assert "does not allow privileged pods: run `kubectl label" in fail("start", "cpu-1", "cpu-2")


def test_the_role_of_the_chart_allows_what_the_provider_does_and_no_more(
    api: SimulatedApi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (role,) = (each for each in chart() if each["kind"] == "Role")
    api.roles["control"] = role["rules"]
    monkeypatch.setenv("KUBECONFIG", write_settings(tmp_path, api.address, "control"))
    succeed("start", "cpu-1", tls={"cpu-1": TLS})
    assert succeed("list") == ["cpu-1"]
    succeed("stop", "cpu-1")
    # Clients choose the name.
    refused = fail("start", "cpu-1", options={"template": "other"})
    assert refused == "this control node may not get podtemplates in the namespace prism"
    monkeypatch.setenv("KUBECONFIG", write_settings(tmp_path, api.address, ""))
    assert fail("list") == "Kubernetes does not accept the credentials of this control node"


def test_wrong_settings_are_explained(
    api: SimulatedApi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for options in ({}, {"template": ".."}):
        reason = "the option `template` must be the name of a PodTemplate"
        assert fail("list", options=options) == reason
    assert "there is no option `image`" in fail("list", options={"template": "a", "image": "b"})
    assert 'podtemplates "other" not found' in fail("start", "a", options={"template": "other"})
    monkeypatch.setenv("KUBECONFIG", write_settings(tmp_path, "http://127.0.0.1:1", "nobody"))
    assert fail("list") == "Kubernetes does not answer at http://127.0.0.1:1"
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "none"))
    assert "no access to Kubernetes: set KUBECONFIG" in fail("list")


def test_a_cluster_runs_its_agents_as_pods(api: SimulatedApi, tmp_path: Path) -> None:
    """Everything but Kubernetes is real: the control node, the pod's command, and its agent."""
    made = tmp_path / "certificates"
    programs = tmp_path / "providers"
    certificates.make(made)
    programs.mkdir()
    program = programs / "kubernetes"
    program.write_text(
        f'#!/bin/sh\nexport PYTHONPATH="{os.pathsep.join(sys.path)}"\n'
        f'exec {sys.executable} -m prism_control.scaling.providers.kubernetes "$@"\n'
    )
    program.chmod(0o755)
    flags = (
        *certificates.flags(made, "control"),
        f"--tls-ca-key={made / 'ca-key.pem'}",
        f"--providers={programs}",
    )
    with Cluster(tmp_path / "control", 1, *flags) as cluster:

        def prismctl(*arguments: str) -> str:
            return run_prismctl(*arguments, PRISM_API=cluster.api).stdout

        create_group = (
            "node-group",
            "create",
            "cpu",
            "--provider=kubernetes",
            "--option=template=prism-cpu",
            "--min=1",
            "--max=1",
            "--idle=1s",
        )
        prismctl(*create_group)
        (pod,) = wait_for("a pod", lambda: names(api, "pods"))
        api.objects["pods", pod]["status"] |= waiting("ImagePullBackOff")
        wait_for("the reason", lambda: "ImagePullBackOff" in prismctl("node-group", "ls"))
        prismctl("node-group", "rm", "cpu")
        wait_for("the end of the pod", lambda: not names(api, "pods"))

        prismctl(*create_group)
        with Kubelet(api, tmp_path / "pods"):
            prismctl("create", "one")
            (pod,) = names(api, "pods")
            assert prismctl("node", "ls", "-o", "name").split() == [pod]
            files = tmp_path / "pods" / pod
            first, renewed = ((files / each / "tls.crt") for each in ("first-tls", "tls"))
            wait_for("a longer certificate", lambda: first.read_bytes() != renewed.read_bytes())
            prismctl("rm", "one")
            prismctl("node-group", "update", "cpu", "--min=0", "--max=0")
            wait_for("the end of the pod", lambda: not names(api, "pods"))
            assert names(api, "secrets") == []
            wait_for("no nodes", lambda: not prismctl("node", "ls", "-o", "name"))
