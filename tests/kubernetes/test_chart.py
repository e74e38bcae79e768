"""The Helm chart in a real Kubernetes: installation, upgrade, a lost pod, and removal."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from prism_cli.access.authority import create_authority, issue
from tests import needs
from tests.kubernetes.node import KubernetesNode, kubernetes_node, missing_programs
from tests.rigs.waiting import wait_for

CHART = Path(__file__).parents[2] / "deploy" / "helm" / "prism"
NAMESPACE = "prism"
#: Fewer resources than by default, since one small machine runs everything.
SETTINGS = (
    "image.repository=localhost/prism", "image.tag=latest",
    "control.resources.requests.cpu=10m", "control.resources.requests.memory=64Mi",
    "agent.resources.requests.cpu=10m", "agent.resources.requests.memory=64Mi",
    "gateway.resources.requests.cpu=10m",
)  # fmt: skip
#: Uses sandboxes until /tmp/stop exists, and prints how many.
CLIENT = """
import pathlib
from prism_client import Sandbox
count = 0
while not pathlib.Path("/tmp/stop").exists():
    with Sandbox.create() as sandbox:
        assert sandbox.exec(["echo", "hello"]).stdout == "hello\\n"
    count += 1
print(count)
"""

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KubernetesNode]:
    """A Kubernetes with an image of Prism, volumes, and the certificates of a cluster."""
    missing = missing_programs()
    needs.Need(
        ", ".join(missing), lambda: not missing, "set KUBERNETES_PROGRAMS to their directory"
    ).check()
    image = os.environ.get("PRISM_IMAGE")
    needs.Need(
        "an image of Prism",
        lambda: image,
        "set PRISM_IMAGE to the file of `podman save localhost/prism`",
    ).check()
    assert image is not None
    needs.root.check()
    directory = tmp_path_factory.mktemp("kubernetes")
    with kubernetes_node(directory) as node:
        node.load_image(Path(image))
        node.kubectl("create", "namespace", NAMESPACE)
        node.kubectl("apply", "-f", "-", stdin=yaml.safe_dump_all(_volumes(directory)))
        create_authority(directory / "authority", 1)
        for role in ("control", "agent"):
            certificate = issue(directory / "authority", role, [], 1)
            files = {
                "ca.crt": certificate.with_name("ca.pem"),
                "tls.crt": certificate,
                "tls.key": certificate.with_name(f"{role}-key.pem"),
            }
            node.kubectl(
                "-n",
                NAMESPACE,
                "create",
                "secret",
                "generic",
                f"prism-{role}-tls",
                *(f"--from-file={name}={path}" for name, path in files.items()),
            )
        yield node


def _volumes(directory: Path) -> list[dict[str, object]]:
    """Return a disk on the node for each control node."""
    node = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["node1"]}
    volumes: list[dict[str, object]] = []
    for index in range(3):
        path = directory / "volumes" / str(index)
        path.mkdir(parents=True)
        volumes.append(
            {
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": {"name": f"disk{index}"},
                "spec": {
                    "capacity": {"storage": "10Gi"},
                    "accessModes": ["ReadWriteOnce"],
                    "local": {"path": str(path)},
                    "nodeAffinity": {
                        "required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}
                    },
                },
            }
        )
    return volumes


def _helm(node: KubernetesNode, *arguments: str) -> str:
    return node.run("helm", "-n", NAMESPACE, *arguments, timeout_s=900)


def _settings(node: KubernetesNode, *more: str) -> list[str]:
    values = (*SETTINGS, f"agent.dataDirectory={node.directory}/agent", *more)
    return [word for each in values for word in ("--set", each)]


def _prismctl(node: KubernetesNode, *arguments: str) -> str:
    return _kubectl(node, "exec", "deploy/prism-gateway", "--", "prismctl", *arguments)


def _kubectl(node: KubernetesNode, *arguments: str) -> str:
    return node.kubectl("-n", NAMESPACE, *arguments, timeout_s=900)


def test_chart_survives_upgrades_and_lost_pods(kubernetes: KubernetesNode) -> None:
    node = kubernetes
    _helm(node, "install", "prism", str(CHART), "--wait", "--timeout=15m", *_settings(node))
    _prismctl(node, "sandbox", "create", "kept")

    command = [
        "kubectl",
        "-n",
        NAMESPACE,
        "exec",
        "deploy/prism-gateway",
        "--",
        "/opt/prism/bin/python3",
        "-c",
        CLIENT,
    ]
    with subprocess.Popen(
        node.inside(*command), env=node.environment(), stdout=subprocess.PIPE, text=True
    ) as client:
        # Another flag replaces all control nodes.
        changed = _settings(node, "control.flags.log-level=debug")
        _helm(node, "upgrade", "prism", str(CHART), "--wait", "--timeout=15m", *changed)
        _kubectl(node, "exec", "deploy/prism-gateway", "--", "touch", "/tmp/stop")
        output, _ = client.communicate(timeout=60)
    assert client.returncode == 0
    assert int(output) > 0

    _kubectl(node, "delete", "pod", "prism-control-0", "--wait")
    _kubectl(node, "rollout", "status", "statefulset/prism-control", "--timeout=15m")
    assert _prismctl(node, "sandbox", "exec", "kept", "--", "echo", "hello") == "hello\n"

    _helm(node, "uninstall", "prism")
    wait_for(
        "the end of the pods",
        lambda: not _kubectl(node, "get", "pods", "-o", "name"),
        timeout_s=120,
    )
    kinds = "all,pvc,secrets,configmaps,networkpolicies,poddisruptionbudgets,ingresses"
    left = set(_kubectl(node, "get", kinds, "-o", "name").split())
    volumes = {f"persistentvolumeclaim/data-prism-control-{index}" for index in range(3)}
    certificates = {f"secret/prism-{role}-tls" for role in ("control", "agent")}
    assert left == {
        *volumes,
        *certificates,
        "secret/prism-secrets-key",
        "configmap/kube-root-ca.crt",
    }
