"""Translates Docker's settings that harden a container into those of its sandbox."""

from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.http import DockerError
from prism_cli.docker.values import Fields
from prism_client.hardening import parse_tmpfs
from prism_contract.errors import InvalidArgumentError

#: How OpenHands names its containers, and the limit that it asks for in each of them.
_OPENHANDS_PREFIX: Final = "agent-server-"
_OPENHANDS_ULIMIT: Final = pb.Ulimit(name="nofile", soft=65_536, hard=65_536)


def relax_fixed_ulimits(spec: pb.SandboxSpec, container_name: str) -> None:
    """Let OpenHands start on a node that allows fewer files. Its users cannot change its ulimit."""
    for each in spec.ulimits:
        if each == _OPENHANDS_ULIMIT and container_name.startswith(_OPENHANDS_PREFIX):
            each.or_less = True


def read_tmpfs(target: str, options: str) -> pb.Tmpfs:
    """Return a tmpfs with options as `--tmpfs` takes them."""
    try:
        # The path of the text form cannot have a colon.
        tmpfs = parse_tmpfs(f"{target.replace(':', '')}:{options}")
        tmpfs.path = target
    except (InvalidArgumentError, ValueError) as error:
        raise DockerError(400, str(error)) from None
    return tmpfs


def tmpfs_options(mount: Fields) -> str:
    """Return the options of a mount of the type tmpfs, as `--tmpfs` takes them."""
    given = mount.part("TmpfsOptions")
    options = ["ro"] if mount.get("ReadOnly", False) else []
    if size := given.get("SizeBytes", 0):
        options.append(f"size={size}")
    if mode := given.get("Mode", 0):
        options.append(f"mode={mode:o}")
    for each in given.get("Options", list[object]()):
        options.append("=".join(map(str, each)) if isinstance(each, list) else str(each))
    return ",".join(options)
