"""The control nodes of the Helm chart. Their commands run as in pods, but on loopback addresses."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.rigs.helm import render
from tests.rigs.ports import free_port
from tests.rigs.programs import environment, run_prismctl
from tests.rigs.waiting import wait_for

_RAFT = "4200"
_API = "8008"
_METRICS = "9420"
#: The DNS name of a pod, or the address on which it listens, with a port.
_ADDRESS: Final = re.compile(
    r"(?:prism-control-(\d)\.prism-control\.default\.svc|0\.0\.0\.0):(\d+)"
)
TOKEN: Final = "0123456789abcdefghijABCDEFGHIJ0123456789"


class Pod:
    """A pod of the StatefulSet. It keeps its directory when it starts again."""

    def __init__(self, pods: "list[Pod]", directory: Path) -> None:
        self.name = f"prism-control-{len(pods)}"
        self.data = directory / self.name
        self.ports = {port: free_port() for port in (_RAFT, _API, _METRICS)}
        self._pods = pods
        self._process: subprocess.Popen[bytes] | None = None
        pods.append(self)

    @property
    def api(self) -> str:
        return f"127.0.0.1:{self.ports[_API]}"

    def start(self, *options: str) -> None:
        """Start the process as the chart describes it with these options."""
        objects = {each["kind"]: each for each in render(*options)}
        container = objects["StatefulSet"]["spec"]["template"]["spec"]["containers"][0]
        settings = objects["ConfigMap"]["data"]
        variables = {"PRISM_NAME": self.name}
        for each in container["env"][2:]:
            value = settings[each["valueFrom"]["configMapKeyRef"]["key"]]
            variables[each["name"]] = self._local(value)
        _, _, *command = container["command"]  # without tini
        command += [
            self._local(each)
            for each in container["args"]
            if not each.startswith(("--advertise", "--tls-", "--secrets-key"))
        ]
        command.append(f"--operator-token-file={self.data.parent / 'token'}")
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._process = subprocess.Popen(command, env={**environment(), **variables, "PATH": path})

    def _local(self, text: str) -> str:
        def replace(found: re.Match[str]) -> str:
            pod = self._pods[int(found[1])] if found[1] else self
            return f"127.0.0.1:{pod.ports[found[2]]}"

        return _ADDRESS.sub(replace, text).replace("/var/lib/prism", str(self.data))

    def wait_ready(self) -> None:
        url = f"http://127.0.0.1:{self.ports[_METRICS]}/readyz"

        def is_ready() -> bool:
            with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=30):
                return True
            return False

        wait_for(f"{self.name} is ready", is_ready)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[list[Pod]]:
    (tmp_path / "token").write_text(TOKEN)
    found: list[Pod] = []
    for _ in range(4):
        Pod(found, tmp_path)
    yield found
    for each in found:
        each.kill()


def prismctl(api: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return run_prismctl(*arguments, PRISM_API=api, PRISM_TOKEN=TOKEN)


def members(pods: list[Pod]) -> list[str]:
    listed = prismctl(",".join(each.api for each in pods), "control-node", "ls", "-o", "name")
    return sorted(listed.stdout.split())


def test_pods_form_a_cluster_that_others_join_later(pods: list[Pod]) -> None:
    *founders, later = pods
    for each in founders:
        each.start()
    for each in founders:
        each.wait_ready()
    assert members(founders) == [each.name for each in founders]

    # A pod loses its disk, and comes back as a new member.
    lost = founders[1]
    lost.kill()
    shutil.rmtree(lost.data)
    lost.start()
    prismctl(founders[0].api, "control-node", "rm", lost.name)
    lost.wait_ready()

    later.start("--set=control.replicas=5")
    later.wait_ready()
    # The pod that answers may be the last one to hear of it.
    wait_for("all are members", lambda: members(pods) == [each.name for each in pods])
