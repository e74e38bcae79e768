"""Converts between the options that harden a sandbox and their texts, which are those of Docker."""

import re
from collections.abc import Iterator
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import MEMORY_BYTES_MAX
from prism_contract.names import shorten
from prism_contract.numerals import parse_integer

#: The fields of the API have at most 19 digits.
_ULIMIT: Final = re.compile(r"([a-z]+)=(-1|[0-9]{1,19})(?::(-1|[0-9]{1,19}))?")
#: As for `mount`, all units are powers of 1024.
_SIZE: Final = re.compile(r"size=([0-9]{1,18}(?=$)|[0-9]{1,9})(?:([kmg])(?:i?b|i)?)?", re.I | re.A)
_MODE: Final = re.compile("mode=([0-7]{1,5})")
_OWNER: Final = re.compile("(uid|gid)=([0-9]{1,9})")
#: Each tmpfs has these options.
_ALWAYS: Final = ("", "defaults", "nosuid", "nodev", "relatime", "private", "rprivate")


def parse_tmpfs(text: str) -> pb.Tmpfs:
    """Parse PATH[:OPTIONS], such as /tmp:size=64m,exec. Raises an InvalidArgumentError."""
    path, _, options = text.partition(":")
    tmpfs = pb.Tmpfs(path=path)
    for option in options.split(","):
        if option in ("exec", "noexec"):
            tmpfs.executable = option == "exec"
        elif option in ("ro", "rw"):
            tmpfs.read_only = option == "ro"
        elif match := _SIZE.fullmatch(option):
            unit = 1024 ** " kmg".index((match[2] or " ").lower())
            # For the kernel, 0 means no limit. The sandbox's memory is still one.
            tmpfs.size_bytes = parse_integer(match[1]) * unit or MEMORY_BYTES_MAX
        elif match := _MODE.fullmatch(option):
            tmpfs.mode = parse_integer(match[1], base=8)
        elif match := _OWNER.fullmatch(option):
            setattr(tmpfs, match[1], parse_integer(match[2]))
        elif option not in _ALWAYS:
            raise InvalidArgumentError(
                f"tmpfs: {shorten(path)}: the option {shorten(option)} is not supported; there are "
                "size=64m, mode=700, uid=N, gid=N, exec and ro",
                field="tmpfs",
            )
    return tmpfs


def parse_ulimit(text: str) -> pb.Ulimit:
    """Parse NAME=SOFT[:HARD], such as nofile=1024:4096. Raises an InvalidArgumentError."""
    if (match := _ULIMIT.fullmatch(text)) is None:
        raise InvalidArgumentError(
            f"ulimits: {shorten(text)} is not NAME=SOFT[:HARD], such as nofile=1024:4096",
            field="ulimits",
        )
    soft = parse_integer(match[2], signed=True)
    hard = parse_integer(match[3] or match[2], signed=True)
    return pb.Ulimit(name=match[1], soft=soft, hard=hard)


def parse_extra_host(text: str) -> pb.ExtraHost:
    """Parse NAME:ADDRESS or NAME=ADDRESS. Raises an InvalidArgumentError."""
    name, _, address = text.partition("=" if "=" in text else ":")
    if address == "host-gateway":
        raise InvalidArgumentError(
            f"extra_hosts: {shorten(name)}: host-gateway is not supported: a sandbox reaches "
            "neither its node nor this machine; use `prismctl sandbox forward -R`",
            field="extra_hosts",
        )
    if not address:
        raise InvalidArgumentError(
            f"extra_hosts: {shorten(text)} is not NAME:ADDRESS, such as db:10.0.0.5",
            field="extra_hosts",
        )
    return pb.ExtraHost(name=name, address=address.removeprefix("[").removesuffix("]"))


def describe_hardening(spec: pb.SandboxSpec) -> Iterator[str]:
    """Yield these options of a spec as flags of `prismctl create`, without their dashes."""
    if spec.read_only:
        yield "read-only"
    if spec.no_new_privileges:
        yield "no-new-privileges"
    yield from (f"cap-drop {name}" for name in spec.cap_drop)
    yield from (f"cap-add {name}" for name in spec.cap_add)
    for it in spec.ulimits:
        yield f"ulimit {it.name}={it.soft}:{it.hard}{' or less' if it.or_less else ''}"
    yield from (f"tmpfs {_describe_tmpfs(it)}" for it in spec.tmpfs)
    yield from (f"extra-host {it.name}:{it.address}" for it in spec.extra_hosts)
    if spec.hostname:
        yield f"hostname {spec.hostname}"
    if spec.limits.shm_size_bytes:
        yield f"shm-size {spec.limits.shm_size_bytes}"
    if spec.HasField("stop_grace_period"):
        yield f"stop-grace-period {spec.stop_grace_period.ToMilliseconds() / 1000:g}s"


def _describe_tmpfs(tmpfs: pb.Tmpfs) -> str:
    options = {
        f"size={tmpfs.size_bytes}": tmpfs.size_bytes,
        f"mode={tmpfs.mode:o}": tmpfs.HasField("mode"),
        f"uid={tmpfs.uid}": tmpfs.uid,
        f"gid={tmpfs.gid}": tmpfs.gid,
        "exec": tmpfs.executable,
        "ro": tmpfs.read_only,
    }
    text = ",".join(option for option, is_set in options.items() if is_set)
    return f"{tmpfs.path}:{text}" if text else tmpfs.path
