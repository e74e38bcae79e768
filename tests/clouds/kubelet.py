"""Runs the agents of simulated pods as processes."""

import os
import signal
import subprocess
import sys
from base64 import b64decode
from pathlib import Path
from threading import Event, Thread
from typing import Any

from tests.clouds.kubernetes_api import SimulatedApi
from tests.rigs.ports import free_port
from tests.rigs.programs import environment


class Kubelet:
    """Starts the first container of each pod, and lets it end when the pod is deleted.

    Args:
        api: The server with the pods.
        directory: Where the pods have their volumes.
    """

    def __init__(self, api: SimulatedApi, directory: Path) -> None:
        self._api = api
        self._directory = directory
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._ends = Event()
        self._thread = Thread(target=self._run)

    def __enter__(self) -> "Kubelet":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ends.set()
        self._thread.join()
        for process in self._processes.values():
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def _run(self) -> None:
        ending = set()
        while not self._ends.wait(0.05):
            for (kind, name), pod in list(self._api.objects.items()):
                if kind != "pods":
                    continue
                process = self._processes.get(name)
                is_deleted = "deletionTimestamp" in pod["metadata"]
                if process is None:
                    if self._secret(pod) is not None:
                        self._processes[name] = self._start(name, pod)
                        pod["status"]["phase"] = "Running"
                elif process.poll() is not None:
                    del self._processes[name]  # it starts again
                    if is_deleted:
                        self._api.remove(pod)
                elif is_deleted and name not in ending:
                    ending.add(name)
                    process.terminate()

    def _secret(self, pod: dict[str, Any]) -> dict[str, Any] | None:
        (volume,) = (each for each in pod["spec"]["volumes"] if each["name"] == "tls")
        return self._api.objects.get(("secrets", volume["secret"]["secretName"]))

    def _start(self, name: str, pod: dict[str, Any]) -> "subprocess.Popen[bytes]":
        container = pod["spec"]["containers"][0]
        directory = self._directory / name
        for each in ("first-tls", "tls", "data"):
            (directory / each).mkdir(parents=True, exist_ok=True)
        secret = self._secret(pod)
        assert secret is not None
        for file, value in secret["data"].items():
            (directory / "first-tls" / file).write_bytes(b64decode(value))
        command = [*container["command"], *container["args"]]
        assert command[:2] == ["/usr/bin/tini", "--"]
        # The paths and the network of the container.
        places = {
            "/first-tls/": f"{directory}/first-tls/",
            " /tls": f" {directory}/tls",
            "=/tls/": f"={directory}/tls/",
            "/var/lib/prism": f"{directory}/data",
            "0.0.0.0:7117": "127.0.0.1:0",
            "$(ADDRESS):7117": "",
            "--direct-port=7118": f"--direct-port={free_port()}",
            "0.0.0.0:9421": "127.0.0.1:0",
        }
        for old, new in places.items():
            command = [word.replace(old, new) for word in command]
        variables = {each["name"]: each["value"] for each in container["env"] if "value" in each}
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        with (directory / "log").open("ab") as log:
            return subprocess.Popen(
                command[2:],
                env=environment() | {"PATH": path} | variables,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
