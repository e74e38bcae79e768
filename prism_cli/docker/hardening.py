"""Translates Docker's settings that harden a container into those of its sandbox."""

from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.http import DockerError
from prism_cli.docker.values import Fields
from prism_client.hardening import parse_extra_host, parse_tmpfs
from prism_client.privileges import read_capabilities, read_security_options
from prism_contract.errors import InvalidArgumentError

#: How OpenHands names its containers, and the limit that it asks for in each of them.
_OPENHANDS_PREFIX: Final = "agent-server-"
_OPENHANDS_ULIMIT: Final = pb.Ulimit(name="nofile", soft=65_536, hard=65_536)


def read_hardening(host: Fields, is_privileged: bool) -> pb.SandboxSpec:
    """Return a spec with these settings of a HostConfig, except its tmpfs mounts."""
    is_read_only = host.get("ReadonlyRootfs", False)
    try:
        dropped, kept = read_capabilities(host.texts("CapDrop"), host.texts("CapAdd"))
        return pb.SandboxSpec(
            read_only=is_read_only,
            seal=is_read_only,  # the engine first copies the files of bind mounts
            cap_drop=dropped,
            cap_add=kept,
            no_new_privileges=read_security_options(host.texts("SecurityOpt"), is_privileged),
            ulimits=[
                pb.Ulimit(name=it.get("Name", ""), soft=it.get("Soft", 0), hard=it.get("Hard", 0))
                for it in host.parts("Ulimits")
            ],
            extra_hosts=map(parse_extra_host, host.texts("ExtraHosts")),
            limits=pb.Limits(shm_size_bytes=host.get("ShmSize", 0)),
        )
    except (InvalidArgumentError, ValueError) as error:
        raise DockerError(400, str(error)) from None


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
