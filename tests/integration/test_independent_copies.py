"""A copy is independent of its original, in every interface and for every way to copy."""

import asyncio
import contextlib
import itertools
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import docker
import pytest
from mcp import Client
from mcp.client.stdio import StdioServerParameters, stdio_client

from prism_client import Prism, PrismError
from tests import needs
from tests.integration.docker_engine import start_engine
from tests.rigs.gateway import GatewayClient
from tests.rigs.programs import environment
from tests.rigs.shared import BUSYBOX, Project

pytestmark = needs.sandboxes

_FILL = "mkdir /d; cd /d; echo old > file"
_CHANGE = "cd /d; echo {0} >> file; echo > {0}"
_READ = "cd /d; echo *; cat file"
_REFUSAL = "would write to the original"
_names = (f"copy-{number}" for number in itertools.count())


class RefusedError(Exception):
    """An interface has answered with an error."""


@dataclass
class Interfaces:
    """The ways to call one cluster. Each method copies a sandbox, and returns the copy's id."""

    project: Project
    prism: Prism
    gateway: GatewayClient
    docker: docker.DockerClient

    def sdk_fork(self, original: str) -> str:
        return self.prism.connect(original).fork()[0].id

    def sdk_snapshot(self, original: str) -> str:
        return self.prism.create(snapshot=self.prism.connect(original).snapshot()).id

    def sdk_restore(self, original: str) -> str:
        copy = self.prism.create(BUSYBOX)
        copy.restore(self.prism.connect(original).snapshot())
        return copy.id

    def sdk_commit(self, original: str) -> str:
        self.prism.connect(original).commit(image := next(_names))
        return self.prism.create(image).id

    def cli_fork(self, original: str) -> str:
        return self._prismctl(f"sandbox fork {original} -o name")

    def cli_snapshot(self, original: str) -> str:
        snapshot = self._prismctl(f"sandbox snapshot {original} -o name")
        return self._prismctl(f"create --snapshot {snapshot} -o name")

    def cli_restore(self, original: str) -> str:
        copy = self.prism.create(BUSYBOX).id
        self._prismctl(f"restore {copy} {self.prism.connect(original).snapshot()}")
        return copy

    def cli_commit(self, original: str) -> str:
        self._prismctl(f"sandbox commit {original} {(image := next(_names))}")
        return self.prism.create(image).id

    def rest_fork(self, original: str) -> str:
        return str(self._post(f"sandboxes/{original}:fork", count=1)["sandboxes"][0]["id"])

    def rest_snapshot(self, original: str) -> str:
        self._post("snapshots", sandbox=original, name=(name := next(_names)))
        return str(self._post("sandboxes", spec={"image": f"snapshot://{name}"})["id"])

    def rest_restore(self, original: str) -> str:
        copy = self.prism.create(BUSYBOX).id
        self._post(f"sandboxes/{copy}:restore", snapshot=self.prism.connect(original).snapshot())
        return copy

    def rest_commit(self, original: str) -> str:
        self._post(f"sandboxes/{original}:commit", image=(image := next(_names)))
        return self.prism.create(image).id

    def e2b_fork(self, original: str) -> str:
        (result,) = self._e2b(f"/sandboxes/{original}/fork")
        if "sandbox" not in result:
            raise RefusedError(result["error"]["message"])
        return str(result["sandbox"]["sandboxID"])

    def e2b_snapshot(self, original: str) -> str:
        snapshot = self._e2b(f"/sandboxes/{original}/snapshots")["snapshotID"]
        return str(self._e2b("/v2/sandboxes", templateID=snapshot)["sandboxID"])

    def docker_commit(self, original: str) -> str:
        image = self.docker.containers.get(self.prism.connect(original).name).commit(next(_names))
        return self.start_container(image.id)

    def mcp_restore(self, original: str) -> str:
        copy = self.prism.create(BUSYBOX).id
        name = next(_names)
        calls = {
            "snapshot_sandbox": {"sandbox": original, "name": name},
            "restore_sandbox": {"sandbox": copy, "snapshot": name},
        }
        asyncio.run(self._use_tools(calls))
        return copy

    def start_container(self, image: str) -> str:
        before = {it.id for it in self.project.call("ListSandboxes").sandboxes}
        self.docker.containers.run(image, ["sleep", "1000"], detach=True, name=next(_names))
        (new,) = {it.id for it in self.project.call("ListSandboxes").sandboxes} - before
        return str(new)

    def _prismctl(self, line: str) -> str:
        done = self.project.prismctl(*line.split(), status=None)
        if done.returncode:
            raise RefusedError(" ".join(done.stderr.split()))
        return done.stdout.strip()

    def _post(self, path: str, **body: object) -> Any:
        headers = {"Content-Type": "application/json"}
        answer = self.gateway.request("POST", f"/v1/{path}", body, headers)
        if answer.status != 200:
            raise RefusedError(answer.body.decode())
        return answer.json

    def _e2b(self, path: str, **body: object) -> Any:
        answer = self.gateway.api("POST", path, body)
        if answer.status != 201:
            raise RefusedError(answer.json["message"])
        return answer.json

    async def _use_tools(self, calls: dict[str, dict[str, str]]) -> None:
        server = StdioServerParameters(
            command=sys.executable,
            args=["-m", "prism_cli", "mcp"],
            env=environment() | self.project.variables,
        )
        async with Client(stdio_client(server)) as client:
            for tool, arguments in calls.items():
                result = await client.call_tool(tool, arguments)
                assert not result.is_error, result.content


#: The ways in which the new sandbox also gets the settings of the original.
_WITH_SETTINGS = (
    "sdk_fork", "sdk_snapshot", "cli_fork", "cli_snapshot", "rest_fork", "e2b_fork", "e2b_snapshot",
)  # fmt: skip
_ONLY_FILES = (
    "sdk_restore", "sdk_commit", "cli_restore", "cli_commit", "rest_snapshot", "rest_restore",
    "rest_commit", "docker_commit", "mcp_restore",
)  # fmt: skip


@pytest.fixture(scope="module")
def interfaces(
    gateway_project: Project, gateway: GatewayClient, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Interfaces]:
    project = gateway_project
    socket = tmp_path_factory.mktemp("engine") / "socket"
    arguments = "serve", f"--socket={socket}", "--memory=256Mi"
    with contextlib.ExitStack() as stack:
        engine = stack.enter_context(start_engine(project.cluster, *arguments, **project.variables))
        stack.callback(engine.terminate)
        assert "DOCKER_HOST" in engine.stdout.readline()
        client = docker.DockerClient(f"unix://{socket}", "auto", timeout=300)
        stack.callback(client.close)
        yield Interfaces(project, stack.enter_context(project.blocking_client()), gateway, client)


@pytest.mark.parametrize("way", [*_WITH_SETTINGS, *_ONLY_FILES])
def test_no_change_and_no_deletion_reaches_the_other_side(interfaces: Interfaces, way: str) -> None:
    def run(sandbox: str, script: str) -> str:
        return interfaces.prism.connect(sandbox).exec(script, user="root", check=True).stdout

    if way.startswith("e2b"):
        original = interfaces.gateway.create(timeout=600).id
    elif way.startswith("docker"):
        original = interfaces.start_container(BUSYBOX)
    else:
        original = interfaces.prism.create(BUSYBOX).id
    run(original, _FILL)
    copy = getattr(interfaces, way)(original)

    run(original, _CHANGE.format("original"))
    assert run(copy, _READ) == "file\nold\n"
    run(copy, _CHANGE.format("copy"))
    assert run(original, _READ) == "file original\nold\noriginal\n"
    interfaces.prism.connect(original).delete()
    assert run(copy, _READ) == "copy file\nold\ncopy\n"
    interfaces.prism.connect(copy).delete()


@needs.root
@pytest.mark.parametrize("way", _WITH_SETTINGS)
def test_no_copy_gets_a_writable_volume_unasked(interfaces: Interfaces, way: str) -> None:
    volume = next(_names)
    if way.startswith("e2b"):
        assert interfaces.gateway.api("POST", "/volumes", {"name": volume}).status == 201
        mounts = [{"name": volume, "path": "/data"}]
        original = interfaces.gateway.create(timeout=600, volumeMounts=mounts).id
    else:
        original = interfaces.prism.create(BUSYBOX, volumes={volume: "/data"}).id
    with pytest.raises((PrismError, RefusedError), match=_REFUSAL):
        getattr(interfaces, way)(original)
    interfaces.prism.connect(original).delete()
