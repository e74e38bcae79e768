"""Uses the cluster of `make up` as a newcomer would. The arguments name the checks."""

import runpy
import signal
import subprocess
import sys
import tarfile
import tempfile
import traceback
from pathlib import Path

import psutil

from prism_cli.local.cluster import ROOT, running_pid
from prism_client import Prism, Sandbox
from prism_client.config import load_config
from tests.rigs.gateway import GatewayClient

_ALLOCATE = ["python3", "-c", "x = bytearray(1 << 20) * 200"]


def _prismctl(*words: str) -> None:
    subprocess.run([ROOT / ".venv/bin/prismctl", *words], check=True, stdout=subprocess.DEVNULL)


def _kill_agent_of(sandbox: Sandbox) -> None:
    pid = running_pid(sandbox.info().node)
    assert pid is not None
    agent = psutil.Process(pid)
    agent.send_signal(signal.SIGKILL)
    agent.wait(60)


def check_readme(_: Prism) -> None:
    output = subprocess.check_output([sys.executable, ROOT / "docs/examples/steps.py"])
    assert output == b"42\n42\n"


def check_rollouts(prism: Prism) -> None:
    score = runpy.run_path(str(ROOT / "docs/examples/training/rewards.py"))["score"]
    assert score(prism, "print(6 * 7)", "42", "task") == 1
    slow = "import time\nwhile time.process_time() < 2: pass\nprint(42)"
    assert score(prism, slow, "42", "task") == 0


def check_gateway(_: Prism) -> None:
    gateway = GatewayClient("127.0.0.1:8080")
    bearer = dict(load_config().metadata)["authorization"]
    gateway.headers = {"Authorization": bearer, "X-API-Key": bearer.removeprefix("Bearer ")}
    assert gateway.run_code("python", "print(6 * 7)")["run_result"]["stdout"] == "42\n"
    created = gateway.request("POST", "/e2b/sandboxes", {"templateID": "base"})
    path = f"/e2b/sandboxes/{created.json['sandboxID']}"
    assert gateway.request("POST", f"{path}/pause", {}).status == 204
    assert gateway.request("POST", f"{path}/connect", {"timeout": 300}).status in (200, 201)


def check_limits(prism: Prism) -> None:
    with prism.create(memory="64Mi") as sandbox:
        assert sandbox.exec(_ALLOCATE).reason == "OUT_OF_MEMORY"


def check_restart(prism: Prism) -> None:
    """A new agent finds the cgroups of the old one. The sandbox is left for `make delete-data`."""
    sandbox = prism.create(memory="64Mi")
    sandbox.pause()
    _kill_agent_of(sandbox)
    _prismctl("up")
    sandbox.resume()
    assert sandbox.exec(_ALLOCATE).reason == "OUT_OF_MEMORY"


def check_gvisor(prism: Prism) -> None:
    with prism.create(runtime="gvisor") as sandbox:
        assert "gVisor" in sandbox.exec("dmesg").stdout


def check_image(prism: Prism) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "busybox.tar"
        with tarfile.open(path, "w") as archive:
            archive.add("/usr/bin/busybox", "bin/sh")
        _prismctl("image", "import", "--rootfs", str(path), "small:1")
    with prism.create(image="small:1", history="1h") as sandbox:
        good = sandbox.exec("echo 1 > /a")
        sandbox.exec("echo 2 > /a")
        sandbox.restore(good.step)
        assert sandbox.exec("cat /a").stdout == "1\n"


def check_recovery(prism: Prism) -> None:
    """Needs the image of `check_image`."""
    with prism.create(image="small:1", on_node_loss="restore") as sandbox:
        sandbox.exec("echo 1 > /a")
        lost = sandbox.info().node
        _kill_agent_of(sandbox)
        assert sandbox.exec("cat /a").stdout == "1\n"
        assert sandbox.info().node != lost


if __name__ == "__main__":
    status = 0
    with Prism() as cluster:
        for name in sys.argv[1:]:
            try:
                globals()[f"check_{name}"](cluster)
                print(f"checks: {name} has passed")
            except Exception:  # noqa: BLE001  # go on, because a new start takes minutes
                traceback.print_exc()
                status = 1
    sys.exit(status)
