"""Checks the options that harden and tune a sandbox as Docker's do.

Each option is a field of the spec, which the launcher and the supervisor apply at the start. A
wrapper such as `setpriv` is missing in many images, and another interface could leave it out.
"""

import ipaddress
import re
from collections.abc import Sequence
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract import hardening, limits
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten
from prism_control.calls.validation import check_count, parse_duration_ms

#: As in Docker, a name in /etc/hosts need not be valid in DNS.
_HOST_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}")
_MODE_MAX: Final = 0o7777


def check_hardening(proto: pb.SandboxSpec) -> pb.SandboxSpec:
    """Return a spec with only these options, normalised. `tmpfs` is checked with the mounts.

    Raises:
        InvalidArgumentError: One of them is invalid.
    """
    if proto.seal and not proto.read_only:
        raise _invalid("seal", "give read_only too")
    checked = pb.SandboxSpec(
        read_only=proto.read_only,
        seal=proto.seal,
        no_new_privileges=proto.no_new_privileges,
        cap_drop=_check_capabilities(proto.cap_drop, "cap_drop", hardening.ALL_CAPABILITIES),
        cap_add=_check_capabilities(proto.cap_add, "cap_add"),
        ulimits=_check_ulimits(proto),
        extra_hosts=_check_hosts(proto.extra_hosts),
        hostname=_check_hostname(proto.hostname),
    )
    privileges = set(checked.cap_add) - hardening.DEFAULT_CAPABILITIES
    if privileges and not proto.privileged:
        raise _invalid("cap_add", f"only a privileged sandbox has {min(privileges)}")
    paths = (it.path for kind in (proto.mounts, proto.volumes, proto.tmpfs) for it in kind)
    if hidden := hardening.find_hidden_hosts(proto, paths):
        raise _invalid("extra_hosts", hidden)
    if proto.HasField("stop_grace_period"):
        field = "spec.stop_grace_period"
        grace_ms = parse_duration_ms(proto.stop_grace_period, field, 0, limits.GRACE_S_MAX)
        checked.stop_grace_period.FromMilliseconds(grace_ms)
    return checked


def check_tmpfs(given: pb.Tmpfs, path: str) -> pb.Tmpfs:
    """Return a tmpfs with its normalised path. Raises an InvalidArgumentError."""
    if not 0 <= given.size_bytes <= limits.MEMORY_BYTES_MAX:
        raise _invalid("tmpfs", f"{path}: the size must be at most {limits.MEMORY_BYTES_MAX} bytes")
    if given.mode > _MODE_MAX:
        raise _invalid("tmpfs", f"{path}: the mode must be at most {_MODE_MAX:o}, in octal")
    if max(given.uid, given.gid) > hardening.TMPFS_OWNER_MAX:
        raise _invalid("tmpfs", f"{path}: uid and gid must be at most {hardening.TMPFS_OWNER_MAX}")
    return pb.Tmpfs(
        path=path,
        size_bytes=given.size_bytes,
        mode=given.mode if given.HasField("mode") else None,
        uid=given.uid,
        gid=given.gid,
        executable=given.executable,
        read_only=given.read_only,
    )


def _invalid(name: str, problem: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"spec.{name}: {problem}", field=f"spec.{name}")


def _check_capabilities(texts: Sequence[str], field: str, *others: str) -> list[str]:
    names = sorted(set(map(hardening.capability_name, texts)))
    for name in names:
        if name not in hardening.CAPABILITIES and name not in others:
            raise _invalid(field, f"{shorten(name)} is not a capability, such as NET_RAW")
    return names


def _check_ulimits(proto: pb.SandboxSpec) -> list[pb.Ulimit]:
    by_name: dict[str, pb.Ulimit] = {}
    for each in proto.ulimits:
        name = each.name
        if name not in hardening.ULIMITS:
            known = ", ".join(sorted(hardening.ULIMITS))
            raise _invalid("ulimits", f"{shorten(name)} is not a ulimit; there are {known}")
        if min(each.soft, each.hard) < hardening.UNLIMITED:
            raise _invalid("ulimits", f"{name}: use a number from 0, or -1 for no limit")
        if each.hard != hardening.UNLIMITED and not 0 <= each.soft <= each.hard:
            raise _invalid("ulimits", f"{name}: the soft limit is above the hard limit")
        open_files_max = proto.limits.open_files_max or limits.OPEN_FILES_DEFAULT
        if name == "nofile" and not 0 <= each.hard <= open_files_max:
            raise _invalid("ulimits", f"nofile: must be at most {open_files_max}")
        # The last one counts, so that a copy can replace the limit of its original.
        by_name[name] = pb.Ulimit(name=name, soft=each.soft, hard=each.hard, or_less=each.or_less)
    return [by_name[name] for name in sorted(by_name)]


def _check_hostname(name: str) -> str:
    if name and (len(name) > hardening.HOSTNAME_LENGTH_MAX or not _HOST_NAME.fullmatch(name)):
        rule = f"at most {hardening.HOSTNAME_LENGTH_MAX} letters, digits, '-', '_' and '.'"
        raise _invalid("hostname", f"{shorten(name)} is not a host name: use {rule}")
    return name


def _check_hosts(given: Sequence[pb.ExtraHost]) -> list[pb.ExtraHost]:
    check_count(len(given), hardening.EXTRA_HOSTS_MAX, "spec.extra_hosts")
    hosts = []
    for each in given:
        if not _HOST_NAME.fullmatch(each.name):
            raise _invalid("extra_hosts", f"{shorten(each.name)} is not a host name")
        try:
            # The zone of an IPv6 address could be any text.
            address = ipaddress.ip_address(each.address.replace("%", " "))
        except ValueError:
            problem = f"{each.name}: {shorten(each.address)} is not an IP address"
            raise _invalid("extra_hosts", problem) from None
        hosts.append(pb.ExtraHost(name=each.name, address=str(address)))
    return hosts
