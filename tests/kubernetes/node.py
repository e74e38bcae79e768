"""A Kubernetes cluster with one node, for tests; node.sh starts its programs."""

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.rigs.image_builder import busybox_image
from tests.rigs.waiting import wait_for

#: What node.sh starts, and what the tests use. The first row is in Debian's packages containerd,
#: runc, etcd-server and openssl.
PROGRAMS = (
    "containerd", "containerd-shim-runc-v2", "ctr", "runc", "etcd", "openssl",
    "kube-apiserver", "kube-controller-manager", "kube-proxy", "kube-scheduler", "kubelet",
    "kubectl", "helm",
)  # fmt: skip


def search_path() -> str:
    """Return PATH with the directory that KUBERNETES_PROGRAMS names."""
    return os.pathsep.join(
        filter(None, [os.environ.get("KUBERNETES_PROGRAMS"), os.environ["PATH"]])
    )


def missing_programs() -> list[str]:
    return [each for each in PROGRAMS if shutil.which(each, path=search_path()) is None]


class KubernetesNode:
    """A running cluster. Commands run in its network."""

    def __init__(self, directory: Path, process: "subprocess.Popen[bytes]") -> None:
        self.directory = directory
        #: `unshare`, whose child is the first process of the namespaces.
        self.process = process

    def run(self, *command: str | Path, stdin: str | None = None, timeout_s: float = 120) -> str:
        """Return the output of a command; fail the test if it fails."""
        done = subprocess.run(
            self.inside(*command),
            env=self.environment(),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout

    def kubectl(self, *arguments: str, stdin: str | None = None, timeout_s: float = 120) -> str:
        return self.run("kubectl", *arguments, stdin=stdin, timeout_s=timeout_s)

    def inside(self, *command: str | Path) -> list[str]:
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
        (first,) = wait_for("the first process", lambda: children.read_text().split())
        return ["nsenter", f"--target={first}", "--net", "--mount", "--pid", *map(str, command)]

    def environment(self) -> dict[str, str]:
        kubeconfig = str(self.directory / "kubeconfig")
        home = str(self.directory)  # for the caches of helm and kubectl
        return {"PATH": search_path(), "KUBECONFIG": kubeconfig, "HOME": home}

    def load_image(self, archive: Path) -> None:
        """Add the images of an archive that `podman save` or `docker save` wrote."""
        self.run("ctr", "-n=k8s.io", "images", "import", archive, timeout_s=600)


@contextlib.contextmanager
def kubernetes_node(directory: Path) -> Iterator[KubernetesNode]:
    """Start a cluster, and wait until its node is ready. Needs root."""
    group = f"prism-kubernetes-{os.getpid()}"
    groups = [hierarchy / group for hierarchy in _hierarchies()]
    for each in groups:
        each.mkdir()
    command = [
        "unshare",
        "--mount",
        "--net",
        "--pid",
        "--fork",
        "--kill-child",
        Path(__file__).with_name("node.sh"),
        directory,
        f"/{group}",
    ]
    environment = {"PATH": search_path(), "HOME": str(directory), "PYTHON": sys.executable}
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
    try:
        node = KubernetesNode(directory, process)
        wait_for("containerd", lambda: _succeeds(node, "ctr", "version"))
        node.load_image(_pause_image(directory))
        wait_for(
            "the node",
            lambda: _succeeds(node, "kubectl", "wait", "--for=condition=Ready", "node/node1"),
            timeout_s=300,
        )
        yield node
    finally:
        process.kill()
        process.wait()
        for each in groups:
            _remove_groups(each)


def _hierarchies() -> list[Path]:
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    return [Path(path) for _, path, kind, *_ in mounts if kind in ("cgroup", "cgroup2")]


def _remove_groups(top: Path) -> None:
    """Remove a cgroup with those below it, as soon as the killed processes in them have ended."""

    def remove() -> bool:
        for path, _, _ in os.walk(top, topdown=False):
            with contextlib.suppress(OSError):
                Path(path).rmdir()
        return not top.exists()

    wait_for(f"the end of all processes in {top}", remove)


def _pause_image(directory: Path) -> Path:
    """Write the image of the container that holds the namespaces of a pod."""
    archive = directory / "pause.tar"
    layout = busybox_image(directory / "pause", command=["sleep", "infinity"])
    copy = [
        "skopeo",
        "copy",
        "-q",
        "--insecure-policy",
        f"oci:{layout}:latest",
        f"docker-archive:{archive}:localhost/pause:1",
    ]
    subprocess.run(copy, check=True)
    return archive


def _succeeds(node: KubernetesNode, *command: str) -> bool:
    assert node.process.poll() is None, (node.directory / "log").read_text()
    done = subprocess.run(
        node.inside(*command), env=node.environment(), capture_output=True, check=False
    )
    return done.returncode == 0
