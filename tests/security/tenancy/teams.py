"""Two teams share a cluster: blue works, and red knows all names and ids of blue.

All things of blue contain the word `SECRET` where only blue may see it.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import grpc
from google.protobuf import text_format
from google.protobuf.message import Message
from prism.image.v1 import image_pb2, image_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_daemon_base.caller import Role
from tests import needs
from tests.rigs.control_node import ControlNode
from tests.rigs.image_builder import busybox_image
from tests.rigs.programs import run_program
from tests.rigs.tokens import bearer, create

TIMEOUT_S: Final = 60.0
SECRET: Final = "only-blue-knows"
#: The value of environment variables, which the viewers of blue may not see either.
PASSWORD: Final = "no-viewer-knows"
PORT: Final = 8000
#: Nothing listens on port 9, so nobody can pull it.
IMAGE: Final = "127.0.0.1:9/blue/app:1"
_SERVE: Final = (
    f"mkdir /www; echo {SECRET} > /www/index.html; echo {SECRET} > /data/file; echo {SECRET}; "
    f"busybox httpd -p {PORT} -h /www; exec sleep 1000"
)


@dataclass(frozen=True, slots=True)
class Names:
    """Names and ids of one team, or of nothing that exists. Red puts them into its requests."""

    sandbox: tuple[str, ...]
    exec: tuple[str, ...]
    image: tuple[str, ...]
    snapshot: tuple[str, ...]
    volume: tuple[str, ...]
    network: tuple[str, ...]
    token: tuple[str, ...]
    project: tuple[str, ...]
    request: tuple[str, ...]

    def all(self) -> list[str]:
        """Return all of them, the longest first."""
        found = {name for kind in self.__slots__ for name in getattr(self, kind)}
        return sorted(found, key=lambda name: (-len(name), name))


#: Names with the form of those of blue.
MISSING: Final = Names(
    sandbox=("grey-web", "sb-" + "0" * 20),
    exec=("ex-" + "0" * 20,),
    image=(
        "127.0.0.1:9/grey/app:1",
        "sha256:" + "0" * 64,
        "snapshot://grey-saved",
        f"snapshot://sb-{'0' * 20}-step-1",
    ),
    snapshot=("grey-saved", "snap-" + "0" * 20, f"sb-{'0' * 20}-step-1"),
    volume=("grey-files", "vol-" + "0" * 20),
    network=("grey-net",),
    token=("grey-ci", "tk-" + "0" * 20),
    project=("grey",),
    request=("grey-request",),
)


@dataclass(frozen=True)
class Team:
    """The calls of one token, made with the certificate of an operator's machine."""

    node: ControlNode
    secret: str

    def call(self, method: str, **fields: Any) -> Any:
        """Return the response, or all responses of a stream."""
        answer = self.node.call(method, bearer(self.secret), **fields)
        return answer if isinstance(answer, Message) else list(answer)

    def send(self, method: Any, request: Message) -> Any:
        """Call the method of a stub that takes a stream of requests."""
        return method(iter([request]), timeout=TIMEOUT_S, metadata=bearer(self.secret))

    def run(self, sandbox: str, *argv: str, request_id: str = "", detach: bool = False) -> str:
        """Run a command in a sandbox, and return the id of the exec."""
        start = pb.ExecStart(
            sandbox=sandbox, argv=argv, env={"KEY": PASSWORD}, request_id=request_id, detach=detach
        )
        responses = list(self.send(self.node.sandboxes.Exec, pb.ExecRequest(start=start)))
        assert detach or responses[-1].exit.exit_code == 0, responses
        return str(responses[0].started.exec_id)


def operator(node: ControlNode) -> Team:
    """Create the first token of a cluster."""
    return Team(node, create(node, "operator", Role.OPERATOR))


def add_project(boss: Team, name: str) -> Team:
    """Create a project, and return its administrator."""
    boss.call("CreateProject", name=name)
    return Team(boss.node, create(boss.node, f"{name}-ci", Role.ADMIN, boss.secret, name))


def furnish(team: Team, directory: Path) -> Names:
    """Give a team one thing of each kind, and return their names and ids."""
    layout = busybox_image(
        directory / "layout",
        environment={"IMAGE_KEY": PASSWORD},
        command=["sh", "-c", _SERVE],
        created_by=f"RUN |1 TOKEN={PASSWORD} /bin/sh -c make",
    )
    archive = layout.with_suffix(".tar")
    run_program("tar", "-cf", archive, "-C", layout, ".")
    request = image_pb2.ImportImageRequest(image=IMAGE, data=archive.read_bytes())
    images = image_pb2_grpc.ImageServiceStub(team.node.channel)
    (image,) = team.send(images.ImportImage, request).images
    volume = team.call("CreateVolume", name="blue-files", size_bytes=64 << 20)
    spec = pb.SandboxSpec(image=IMAGE, env={"KEY": PASSWORD}, labels={"note": SECRET})
    spec.network.private.name = "blue-net"
    spec.network.private.hostnames.append("web")
    if needs.root.is_met:
        spec.volumes.add(name=volume.name, path="/data")
    spec.start_command.SetInParent()
    spec.history.FromSeconds(3600)
    ready = {"request_id": "blue-request", "wait_until": pb.WAIT_UNTIL_READY}
    sandbox = team.call("CreateSandbox", name="blue-web", spec=spec, **ready)
    wait = f"until wget -qO- http://127.0.0.1:{PORT}; do sleep 0.02; done"
    team.run(sandbox.id, "sh", "-c", wait)
    running = team.run(
        sandbox.id,
        "sh",
        "-c",
        f"echo {SECRET}; exec sleep 1000",
        request_id="blue-request",
        detach=True,
    )
    saved = team.call("CreateSnapshot", sandbox=sandbox.id, name="blue-saved")
    step = team.call("ListSteps", sandbox=sandbox.id).steps[1].snapshot
    team.call(
        "AnnotateHistory", sandbox=sandbox.id, scores={"reward": 1}, metadata={"task": SECRET}
    )
    (token,) = team.call("ListTokens").tokens
    return Names(
        sandbox=(sandbox.name, sandbox.id),
        exec=(running,),
        image=(IMAGE, image.digest, f"snapshot://{saved.name}", f"snapshot://{step}"),
        snapshot=(saved.name, saved.id, step),
        volume=(volume.name, volume.id),
        network=("blue-net",),
        token=(token.name, token.id),
        project=("blue",),
        request=("blue-request",),
    )


def inventory(team: Team, names: Names) -> str:
    """Return all that a team has, as text. It is the same again if nobody has changed anything."""
    sandbox = names.sandbox[0]
    volumes = team.call("ListVolumes").volumes
    for volume in volumes:
        # The kernel writes files to the disk some seconds after a program has written them.
        volume.ClearField("used_bytes")
    files = team.call("ListFiles", sandbox=sandbox, path="/").files
    for file in files:
        file.ClearField("access_time")
        # The others belong to the kernel or to the node, which change them at any time.
        if file.path.lstrip("/") not in ("data", "tmp", "workspace"):
            for field in ("modify_time", "change_time", "size_bytes"):
                file.ClearField(field)
    project = team.call("GetProject")
    project.usage.ClearField("snapshot_bytes")  # a log grows by a footer a second after a step
    messages = (
        *team.call("ListSandboxes").sandboxes,
        *team.call("ListExecs", sandbox=sandbox).execs,
        *team.call("StreamLogs", sandbox=sandbox),
        *files,
        *team.call("ReadFile", sandbox=sandbox, path="/data/file"),
        *team.call("ListImages").images,
        *team.call("ListSnapshots").snapshots,
        *team.call("ListSteps", sandbox=sandbox).steps,
        *volumes,
        project,
    )
    scores = team.call("GetHistory", sandbox=sandbox).scores
    return "\n".join((*map(text_format.MessageToString, messages), str(scores)))


def channel(address: str, credentials: grpc.ChannelCredentials, role: str) -> grpc.Channel:
    """Return a channel of its own to a daemon with a certificate for a role."""
    options = (
        ("grpc.ssl_target_name_override", f"{role}.prism"),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.enable_http_proxy", 0),
    )
    return grpc.secure_channel(address, credentials, options)
