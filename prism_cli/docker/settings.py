"""Parses a request to create a container. Each field is used, refused, or only a hint."""

import os
import posixpath
import re
import stat
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.hardening import read_tmpfs, tmpfs_options
from prism_cli.docker.http import DockerError, refuse
from prism_cli.docker.values import NAME, Fields, new_id, parse_signal
from prism_client.containers.commands import RESTART_POLICIES, RestartPolicy, merge_command
from prism_client.containers.health import merge_checks
from prism_client.containers.host_config import DEVICES_TEXT, HostConfig, has_device
from prism_client.containers.volumes import volume_name
from prism_client.file_mounts import find_hardening_conflict, find_volume_conflict
from prism_client.local_tree import LocalTree
from prism_client.options.apply import make_spec
from prism_contract.errors import InvalidArgumentError
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.quantities import parse_bytes
from prism_formats.archive import links

_NODE_NOT_SHARED: Final = "a sandbox shares nothing with its node"
_SANDBOXES_NOT_SHARED: Final = "sandboxes share only volumes and networks"
#: The reasons why fields are refused. Other unread fields are also refused, with a generic reason,
#: unless they match `_HINTS`.
_REFUSED: Final = {
    "privileged": "a command has the privileges of its container: create it with --privileged",
    "pidmode": _SANDBOXES_NOT_SHARED,
    "volumesfrom": "mount the same named volume in both containers",
    "links": "put both containers on one network",
    "volumedriver": "volumes are on the nodes of the cluster",
    "ipcmode": f"{_NODE_NOT_SHARED}; for more shared memory, use --shm-size",
    "cpusetcpus": "the node chooses the cores; limit their number with --cpus",
    "dns": "containers resolve the names of `prismctl docker --allow-dns`",
    "sysctls": "a privileged container can set them itself",
    "macaddress": "containers reach each other by name",
}
#: Fields that can change neither a result nor a protection, so they are ignored: notes, weights
#: among the containers of a machine, and swap, which Docker also ignores on a machine without it.
_HINTS: Final = re.compile(
    "annotations|blkioweight(device)?|cpushares|memoryswap(piness)?|oomscoreadj"
)
#: Values that ask for what each sandbox has. Some clients always send them.
_DEFAULTS: Final = (
    ("cgroupnsmode", "private"),
    ("ipcmode", "private"),
    ("ipcmode", "shareable"),
    ("isolation", "default"),
    ("memoryswappiness", -1),
)
_BIND_OPTIONS: Final = re.compile("ro|rw|z|Z|nocopy|r?private|consistent|cached|delegated")
#: The period of a CPU quota if the request has none. It is the default of Linux.
_CPU_PERIOD_US: Final = 100_000
#: Time between the stop signal and SIGKILL for a container without `StopTimeout`, as in Docker.
_STOP_TIMEOUT_S: Final = 10
_PORT: Final = re.compile(r"([0-9]{1,5})(?:/(tcp|udp|sctp))?")
#: Port numbers have 16 bits. A larger number is refused.
_PORT_MAX: Final = 65_535
#: The suffix of the names of anonymous volumes. It lets the engine recognize a removed anonymous
#: volume, instead of creating an empty named volume in its place.
_ANONYMOUS_SUFFIX: Final = "00000000"


@dataclass(frozen=True, slots=True)
class Mount:
    """A mount of a container.

    Attributes:
        kind: "bind", "volume", "image" or "tmpfs".
        source: A path on this machine, or the name of a volume or an image. Empty for a tmpfs.
        is_empty: Whether a new volume begins without the files of the image.
        labels: The labels of a new named volume.
        subpath: The path within the image that is mounted.
        options: The options of a tmpfs, as `--tmpfs` takes them.
    """

    kind: str
    source: str
    target: str
    is_read_only: bool = False
    is_empty: bool = False
    labels: dict[str, str] = field(default_factory=dict)
    subpath: str = ""
    options: str = ""

    @property
    def is_anonymous(self) -> bool:
        """Whether it is a volume on the disk of the sandbox, whose name the engine has chosen."""
        return bool(re.fullmatch(f"[0-9a-f]{{56}}{_ANONYMOUS_SUFFIX}", self.source))


@dataclass(frozen=True, slots=True)
class PublishedPort:
    """A container's TCP port and its local address. A `host_port` of 0 means any free port."""

    port: int
    host: str
    host_port: int


def check_volume_name(name: str) -> str:
    """Return the cluster's name for a volume. Raise a DockerError if Docker refuses the name."""
    if not NAME.fullmatch(name):
        raise DockerError(400, f"{name!r} includes invalid characters for a local volume name")
    return volume_name(name)


def read_limits(host: Fields) -> pb.Limits:
    """Return the limits of a HostConfig; 0 for those that it does not set."""
    return _to_spec(_read_limits(host)).limits


def _read_limits(host: Fields) -> HostConfig:
    quota_us = max(host.get("CpuQuota", 0), 0)
    period_us = host.get("CpuPeriod", 0) or _CPU_PERIOD_US
    millicores = host.get("NanoCpus", 0) // 10**6 or 1000 * quota_us // period_us
    return HostConfig(
        cpu=f"{millicores}m" if millicores else "",
        memory_bytes=host.get("Memory", 0),
        reserved_memory_bytes=host.get("MemoryReservation", 0),
        processes=host.get("PidsLimit", 0),
    )


def _to_spec(host: HostConfig) -> pb.SandboxSpec:
    try:
        return make_spec(host.to_options())
    except InvalidArgumentError as error:
        text = error.message
        if error.field == "runtime":  # programs recognize Docker's text, and try another runtime
            text = f"unknown or invalid runtime name: {host.runtime}"
        raise DockerError(400, text) from None


def read_restart_policy(host: Fields) -> RestartPolicy:
    """Return the restart policy of a HostConfig."""
    policy = host.part("RestartPolicy")
    name = policy.get("Name", "") or "no"
    if name not in RESTART_POLICIES:
        raise DockerError(400, f"invalid restart policy: unknown policy '{name}'")
    return RestartPolicy(name, policy.get("MaximumRetryCount", 0))


def check_unread(fields: Fields) -> list[str]:
    """Return a warning for each hint that was not read. Refuse all others."""
    warnings = []
    for name in fields.unread():
        if (name.lower(), fields.raw[name]) in _DEFAULTS:
            continue
        if not _HINTS.fullmatch(name.lower()):
            raise refuse(name, _REFUSED.get(name.lower(), "a sandbox has no such setting"))
        warnings.append(f"Prism ignores {name}: a sandbox has no such setting")
    return warnings


def to_variables(texts: Iterable[str]) -> dict[str, str]:
    """Return the variables of a list of NAME=VALUE. A name alone sets nothing."""
    return dict(each.split("=", 1) for each in texts if "=" in each)


class ContainerSettings:
    """The settings of a container, together with those of its image.

    Args:
        body: The body of the request.
        image: The part `config` of the image's configuration.

    Attributes:
        config: Docker's `Config`, for inspect and commit.
        host_config: Docker's `HostConfig`, as it was sent.
        spec: The sandbox settings that differ from the engine's defaults.
        networks: The aliases on each network that the request names.
        new_volumes: The generated names of the container's new anonymous volumes.
        warnings: Warnings about settings that have no effect.

    Raises:
        DockerError: The request is invalid, or asks for what a sandbox cannot do.
    """

    def __init__(self, body: Fields, image: Mapping[str, Any]) -> None:
        host = body.part("HostConfig")
        self.warnings: list[str] = []
        self.config = config = _merge_config(body, Fields(dict(image)))
        self.host_config = host.raw
        self.argv = [*(config["Entrypoint"] or ()), *(config["Cmd"] or ())]
        if not self.argv:
            raise DockerError(400, "no command specified")
        if config["WorkingDir"] and not config["WorkingDir"].startswith("/"):
            raise DockerError(400, "the working directory needs to be an absolute path")
        self.makes_directory = bool(body.get("WorkingDir", ""))
        self.stop_signal = parse_signal(config.get("StopSignal") or "TERM")
        self.stop_timeout_s = config.get("StopTimeout", _STOP_TIMEOUT_S)
        self.groups = host.texts("GroupAdd")
        self.is_auto_removed = host.get("AutoRemove", False)
        self.restart_policy = read_restart_policy(host)
        if self.is_auto_removed and self.restart_policy.name != "no":
            raise DockerError(400, "can't create 'AutoRemove' container with restart policy")
        self.terminal_size = host.get("ConsoleSize", [0, 0])
        self.log_config = self._read_log_config(host.part("LogConfig"))
        self.new_volumes: set[str] = set()
        self.mounts = self._read_mounts(host)
        self.ports = self._read_ports(host)
        self.networks = self._read_networks(body, host)
        self.spec = self._make_spec(body, host)
        # Mark the field as read. Every sandbox has an init process.
        host.get("Init", False)
        # Mark the field as read. The client writes this file itself.
        host.get("ContainerIDFile", "")
        self.warnings += (*check_unread(body), *check_unread(host))

    def _make_spec(self, body: Fields, host: Fields) -> pb.SandboxSpec:
        ulimits = host.parts("Ulimits")
        settings = replace(
            _read_limits(host),
            shm_size_bytes=host.get("ShmSize", 0),
            gpus=self._read_gpus(host),
            runtime=host.get("Runtime", body.get("Runtime", "")),
            is_privileged=host.get("Privileged", False),
            has_devices=self._read_devices(host),
            is_read_only=host.get("ReadonlyRootfs", False),
            cap_drop=host.texts("CapDrop"),
            cap_add=host.texts("CapAdd"),
            security_opt=host.texts("SecurityOpt"),
            ulimits=[
                f"{it.get('Name', '')}={it.get('Soft', 0)}:{it.get('Hard', 0)}" for it in ulimits
            ],
            extra_hosts=host.texts("ExtraHosts"),
            hostname=self.config["Hostname"],
        )
        spec = _to_spec(settings)
        spec.env.update(to_variables(body.texts("Env")))
        storage = host.part("StorageOpt")
        if size := storage.get("size", ""):
            spec.limits.disk_bytes = parse_bytes(re.sub("([KMGT])I?B?$", r"\1i", size.upper()))
        check_unread(storage)
        for each in self.mounts:
            if each.kind == "volume" and not each.is_anonymous:
                name = check_volume_name(each.source)
                is_read_only = each.is_read_only
                spec.volumes.add(
                    name=name, path=each.target, read_only=is_read_only, no_copy=each.is_empty
                )
            elif each.kind == "tmpfs":
                spec.tmpfs.append(read_tmpfs(each.target, each.options))
            elif each.kind == "image":
                spec.mounts.add(path=each.target, image=each.source, subpath=each.subpath)
            elif each.kind != "bind" or os.path.isdir(each.source):
                is_empty = each.is_empty or each.kind != "volume"
                spec.mounts.add(path=each.target, seal=each.is_read_only, no_copy=is_empty)
            elif each.is_read_only:
                spec.mounts.add(path=each.target, seal=True, file=True)
        return spec

    def _read_gpus(self, host: Fields) -> int:
        total = 0
        for request in host.parts("DeviceRequests"):
            ids = request.texts("DeviceIDs")
            count = len(ids) or request.get("Count", 0)
            if request.get("Driver", "") not in ("", "nvidia"):
                raise refuse("this driver of devices", "use `prismctl docker --device KIND`")
            # A sandbox has exclusive use of its devices, and its node is not known yet.
            if count < 0 or "all" in ids:
                raise refuse("`--gpus all`", "give the number of GPUs, such as `--gpus 1`")
            total += count
            if ids:
                self.warnings.append(f"Prism gives the container {count} GPU of its own choice")
        return total

    def _read_devices(self, host: Fields) -> bool:
        """Return whether the container has devices. A device that no sandbox has is refused."""
        devices = host.parts("Devices")
        for each in devices:
            if not has_device(path := each.get("PathOnHost", ""), each.get("PathInContainer", "")):
                raise refuse(
                    f"the device {path}",
                    f"{_NODE_NOT_SHARED}; it can have its own {DEVICES_TEXT}; for GPUs use "
                    "--gpus, and for others `prismctl docker --device`",
                )
        return bool(devices)

    def _read_log_config(self, given: Fields) -> dict[str, Any]:
        driver = given.get("Type", "") or "json-file"
        options = given.part("Config").raw
        if driver not in ("json-file", "local", "none"):
            raise DockerError(400, f"logger: no log driver named '{driver}' is registered")
        if options:
            self.warnings.append("Prism ignores the options of logs: it keeps the last 16 MiB")
        return {"Type": driver, "Config": options}

    def _read_mounts(self, host: Fields) -> list[Mount]:
        mounts = [_parse_bind(text) for text in host.texts("Binds")]
        mounts += (_parse_mount(each) for each in host.parts("Mounts"))
        for path, options in host.part("Tmpfs").raw.items():
            text = str(options or "")
            mounts.append(Mount("tmpfs", "", _target(path), "ro" in text.split(","), options=text))
        targets = [each.target for each in mounts]
        if duplicates := [each for each in targets if targets.count(each) > 1]:
            raise DockerError(400, f"Duplicate mount point: {duplicates[0]}")
        unnamed = {_target(path) for path in self.config["Volumes"] or ()} - set(targets)
        mounts += (Mount("volume", "", path) for path in unnamed)
        for index, each in enumerate(mounts):
            if each.kind == "volume" and not each.source:
                mounts[index] = replace(each, source=new_id()[:56] + _ANONYMOUS_SUFFIX)
                self.new_volumes.add(mounts[index].source)
        files = [it.target for it in mounts if it.kind == "bind" and not os.path.isdir(it.source)]
        volumes = {
            each.target: each.source if each.kind == "volume" and not each.is_anonymous else ""
            for each in mounts
        }
        if conflict := find_volume_conflict(files, volumes):
            raise refuse("this bind mount", conflict)
        if conflict := find_hardening_conflict(
            {each.target: not each.is_read_only for each in mounts if each.target in files},
            [each.target for each in mounts if each.kind != "tmpfs"],
            [each.target for each in mounts if each.kind == "tmpfs"],
            host.get("ReadonlyRootfs", False),
        ):
            raise refuse("this bind mount", conflict)
        return sorted(mounts, key=lambda each: each.target)

    def _read_ports(self, host: Fields) -> list[PublishedPort]:
        published = host.part("PortBindings")
        ports = []
        for text in published.raw:
            match = _PORT.fullmatch(text)
            if match is None or not 0 < parse_integer(match[1]) <= _PORT_MAX:
                raise DockerError(400, f"invalid port specification: {text!r}")
            if match[2] not in (None, "tcp"):
                raise refuse(f"publishing {text}", "only TCP ports are forwarded")
            for each in published.parts(text) or [Fields({})]:
                address = each.get("HostIp", "")
                number = each.get("HostPort", "") or "0"
                if re.fullmatch("[0-9]+-[0-9]+", number):
                    raise refuse("a range of host ports", "name one port, or none for any port")
                if not is_integer(number) or parse_integer(number) > _PORT_MAX:
                    raise DockerError(400, f"invalid port specification: {number!r}")
                # Unlike Docker, the engine opens no port to other machines by default.
                address = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(  # noqa: S104
                    address, address
                )
                ports.append(PublishedPort(parse_integer(match[1]), address, parse_integer(number)))
        if host.get("PublishAllPorts", False):
            exposed = (_PORT.fullmatch(text) for text in self.config["ExposedPorts"] or ())
            numbers = {
                parse_integer(each[1]) for each in exposed if each and each[2] in (None, "tcp")
            }
            numbers -= {each.port for each in ports}
            ports += (PublishedPort(each, "127.0.0.1", 0) for each in sorted(numbers))
        return ports

    def _read_networks(self, body: Fields, host: Fields) -> dict[str, list[str]]:
        mode = host.get("NetworkMode", "")
        if mode == "host":
            raise refuse("the network of the host", f"{_NODE_NOT_SHARED}; publish ports with -p")
        if mode.startswith("container:"):
            raise refuse("the network of another container", _SANDBOXES_NOT_SHARED)
        if body.get("NetworkDisabled", False):
            return {"none": []}
        endpoints = body.part("NetworkingConfig").part("EndpointsConfig")
        # As in Docker, endpoints replace the default network, which is not internal.
        is_replaced = bool(endpoints.raw) and mode in ("", "default", "bridge")
        networks: dict[str, list[str]] = {} if is_replaced else {mode or "default": []}
        networks |= {name: read_aliases(endpoints.part(name)) for name in endpoints.raw}
        return {"bridge" if name == "default" else name: each for name, each in networks.items()}


def read_aliases(endpoint: Fields) -> list[str]:
    """Return the names that an EndpointSettings gives a container on a network."""
    if any(endpoint.part("IPAMConfig").unread()):
        raise refuse("fixed addresses", "containers reach each other by name")
    if endpoint.part("DriverOpts").raw or endpoint.texts("Links"):
        raise refuse("options and links of an endpoint", "containers reach each other by name")
    if endpoint.get("MacAddress", "") or endpoint.get("IPAddress", ""):
        raise refuse("fixed addresses", "containers reach each other by name")
    return endpoint.texts("Aliases")


def _merge_config(body: Fields, image: Fields) -> dict[str, Any]:
    """Return Docker's `Config`: the settings of the request, with the image's as defaults."""
    entrypoint, command = merge_command(
        {name: image.texts(name) for name in ("Entrypoint", "Cmd")},
        body.texts("Entrypoint") if body.has("Entrypoint") else None,
        body.texts("Cmd"),
    )
    variables = {each.partition("=")[0]: each for each in body.texts("Env")}
    variables |= {each.partition("=")[0]: each for each in image.texts("Env")} | variables
    config: dict[str, Any] = {
        "Entrypoint": entrypoint or None,
        "Cmd": command or None,
        "Env": list(variables.values()),
        "Labels": image.labels() | body.labels(),
        "OnBuild": body.texts("OnBuild") or None,
    }
    for name in ("AttachStdin", "AttachStdout", "AttachStderr", "Tty", "OpenStdin", "StdinOnce"):
        config[name] = body.get(name, False)
    for name in ("Image", "Hostname"):
        config[name] = body.get(name, "")
    for name in ("User", "WorkingDir", "StopSignal"):
        config[name] = body.get(name, "") or image.get(name, "")
    for name in ("ExposedPorts", "Volumes"):
        config[name] = image.part(name).raw | body.part(name).raw or None
    for name in ("Interval", "Timeout", "StartPeriod", "StartInterval"):
        if body.part("Healthcheck").get(name, 0) < 0:
            raise DockerError(400, f"invalid Healthcheck: {name} cannot be negative")
    if check := merge_checks(image.part("Healthcheck").raw, body.part("Healthcheck").raw):
        config["Healthcheck"] = check
    if body.has("StopTimeout"):
        config["StopTimeout"] = body.get("StopTimeout", 0)
    if shell := body.texts("Shell") or image.texts("Shell"):
        config["Shell"] = shell
    body.get("ArgsEscaped", False)  # only for Windows
    body.get("Name", "")  # some clients repeat the query here
    return config


def _target(path: str) -> str:
    target = posixpath.normpath(path)
    if not path.startswith("/") or not target.strip("/"):
        raise DockerError(400, f"invalid mount path: {path!r} must be absolute, and not /")
    return f"/{target.lstrip('/')}"


def _parse_bind(text: str) -> Mount:
    """Return the mount of `-v SOURCE:TARGET[:OPTIONS]` or `-v TARGET`."""
    source, _, rest = text.partition(":")
    if not rest:
        return Mount("volume", "", _target(source))
    target, _, given = rest.partition(":")
    options = given.split(",") if given else []
    if not all(map(_BIND_OPTIONS.fullmatch, options)):
        raise refuse(f"the mode {given!r} of a mount", "it is a copy of the files")
    if not source.startswith("/"):
        return Mount("volume", source, _target(target), "ro" in options, "nocopy" in options)
    return Mount("bind", _source(source, must_exist=False), _target(target), "ro" in options)


def _parse_mount(mount: Fields) -> Mount:
    kind = mount.get("Type", "")
    source = mount.get("Source", "")
    if kind not in ("bind", "volume", "image", "tmpfs"):
        raise refuse(f"mounts of the type {kind!r}", "use bind, volume, image or tmpfs")
    subpath = mount.part("ImageOptions").get("Subpath", "")
    if subpath and kind != "image":
        raise DockerError(400, f'invalid mount config for type "{kind}": it has ImageOptions')
    if kind == "image" and (not source or subpath.startswith("/") or ".." in subpath.split("/")):
        text = "it needs a Source, and its Subpath must be a relative path within the image"
        raise DockerError(400, f'invalid mount config for type "image": {text}')
    if mount.part("VolumeOptions").get("Subpath", ""):
        raise refuse("a Subpath of a volume", "mount the whole volume")
    if any(mount.part("VolumeOptions").part("DriverConfig").unread()):
        raise refuse("drivers and options of volumes", "volumes are on the nodes of the cluster")
    if not _BIND_OPTIONS.fullmatch(mount.part("BindOptions").get("Propagation", "") or "private"):
        raise refuse("this propagation of a mount", "it is a copy of the files")
    if kind == "bind":
        may_create = mount.part("BindOptions").get("CreateMountpoint", False)
        source = _source(source, must_exist=not may_create)
    is_empty = mount.part("VolumeOptions").get("NoCopy", False)
    return Mount(
        kind,
        source,
        target=_target(mount.get("Target", "")),
        is_read_only=mount.get("ReadOnly", False) or kind == "image",
        is_empty=is_empty,
        labels=mount.part("VolumeOptions").labels(),
        subpath=subpath,
        options=tmpfs_options(mount),
    )


def _source(path: str, *, must_exist: bool) -> str:
    """Return the source of a bind mount without symbolic links. A missing one is created."""
    if "\0" in path or not path.startswith("/"):
        raise DockerError(400, f"invalid mount path: {path!r} must be an absolute path")
    try:
        source = links.resolve(path)
    except OSError as error:
        raise DockerError(400, f"cannot mount {path}: {error.strerror}") from None
    if path.endswith("docker.sock"):
        raise refuse("a mount of Docker's socket", "code in a sandbox must not control others")
    if re.match("/(proc|sys|dev)(/|$)|/$", source):
        raise refuse(f"a mount of {path}", "a mount is a copy of ordinary files")
    try:
        mode = os.stat(source).st_mode
    except OSError:
        if must_exist:
            message = (
                f'invalid mount config for type "bind": bind source path does not exist: {path}'
            )
            raise DockerError(400, message) from None
        try:
            LocalTree(source).create()
        except OSError as error:
            raise DockerError(400, f"cannot create {path}: {error.strerror}") from None
        return source
    if not stat.S_ISDIR(mode) and not stat.S_ISREG(mode):
        raise refuse(f"a mount of {path}", "a mount is a copy of ordinary files")
    return source
