"""Reads one service of a compose file."""

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final, get_args

from prism_client.compose.files import LocalPath
from prism_client.compose.hardening import HARDENING_KEYS, read_hardening
from prism_client.compose.model import Build, ComposeError, Condition, Service
from prism_client.compose.mounts import Mounts
from prism_client.compose.policies import (
    read_architecture,
    read_logging,
    read_pull_policy,
    read_restart,
)
from prism_client.compose.values import (
    check_keys,
    expect_list,
    expect_mapping,
    expect_text,
    to_bytes,
    to_command,
    to_count,
    to_flag,
    to_list,
    to_pairs,
    to_seconds,
    to_text,
)
from prism_client.containers.host_config import DEVICES_TEXT, GPU, has_device
from prism_client.options.apply import make_spec
from prism_client.options.kinds import Shape
from prism_client.options.table import OPTIONS
from prism_contract.egress import HOSTNAMES_MAX, parse_hostname
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import validate_env, validate_labels
from prism_contract.numerals import parse_integer

#: The keys of `x-prism`, each with the shape of its value.
_PRISM_KEYS: Final = {
    "copy_binds": Shape.SWITCH,
    "start_timeout": Shape.QUANTITY,
    **{name: option.kind.shape for name, option in OPTIONS.items() if option.in_compose},
}
#: Each converts a value to its type in the SDK. A value from a variable is always a text.
_READERS: Final[dict[Shape, Callable[[Any, str], Any]]] = {
    Shape.SWITCH: lambda value, _: to_flag(value),
    Shape.TEXT: expect_text,
    Shape.QUANTITY: lambda value, _: value if type(value) is int else to_text(value),
    Shape.NUMBER: lambda value, where: to_count(value or 0, where),
    Shape.TEXTS: lambda value, where: to_list(value or [], where),
    Shape.NUMBERS: lambda value, where: [to_count(it, where) for it in to_list(value or [], where)],
    Shape.PAIRS: lambda value, where: {key: it or "" for key, it in to_pairs(value, where).items()},
    Shape.COUNTS: lambda value, where: {
        key: to_count(it, where) for key, it in expect_mapping(value or {}, where).items()
    },
}
_KEYS: Final = frozenset({
    "image", "build", "command", "entrypoint", "environment", "working_dir", "user",
    "ports", "volumes", "depends_on", "healthcheck", "cpus", "mem_limit", "mem_reservation",
    "pids_limit", "deploy", "networks", "network_mode", "hostname", "container_name", "labels",
    "profiles", "secrets", "configs", "links", "runtime", "gpus", "scale",
    "stop_grace_period", "devices", "restart", "logging", "platform", "pull_policy",
    "stdin_open", "tty", "tmpfs", *HARDENING_KEYS,
    # These make no difference: every sandbox has an init process, and all ports are open.
    "init", "expose",
})  # fmt: skip
_PORTS: Final = re.compile(
    r"(?:(?:.*:)?(?:(\d{1,9})(?:-\d+)?)?:)?(\d{1,9})(?:-(\d{1,9}))?(?:/\w+)?", re.ASCII
)
#: The durations of a health check, with their names in Docker's API.
_HEALTH_TIMES: Final = {
    "interval": "Interval",
    "timeout": "Timeout",
    "start_period": "StartPeriod",
    "start_interval": "StartInterval",
}
#: Only this many ports of a range are shown.
_PORTS_MAX: Final = 32
ADDRESSES_HINT: Final = "Prism chooses the addresses, so use the name of the service"
#: What to do instead of keys that are refused.
_INSTEAD: Final = {
    "sysctls": "a service with `privileged: true` can set them itself",
    "dns": "name the allowed hosts: `x-prism: {allow_dns: [...]}`",
    "stop_signal": "the command gets SIGTERM",
}
_INSTEAD_IN_BUILD: Final = {
    "labels": "write LABEL in the Dockerfile",
    "network": "a build reaches what `x-prism` allows",
    "no_cache": "use `prismctl image build --no-cache`, and name the result in `image`",
    "platforms": "write the `platform` of the service",
    "pull": "pull the base image with `prismctl image pull`",
    "tags": "the image has the name in `image`",
}
_INSTEAD_IN_NETWORK: Final = dict.fromkeys(
    ("ipv4_address", "ipv6_address", "mac_address"), ADDRESSES_HINT
)
#: Keys that can change neither a result nor a protection, each with its warning text.
_IGNORED: Final = {
    "develop": "it is only for `docker compose watch`",
}
_IGNORED_IN_DEPLOY: Final = dict.fromkeys(
    ("endpoint_mode", "labels", "mode", "placement", "rollback_config", "update_config"),
    "it is only for Docker Swarm",
)
_IGNORED_IN_BUILD: Final = dict.fromkeys(
    ("cache_from", "cache_to"), "Prism has a build cache of its own"
)
_IGNORED_IN_NETWORK: Final = dict.fromkeys(
    ("priority", "gw_priority"), "a sandbox has one address for all its networks"
)


class ServiceReader:
    """Reads services.

    Args:
        contents: The project, as `Loader` returns it.
        volumes: The name in the cluster of each named volume.
        networks: The name of each network. Keys with the same name are one network.
        warnings: Receives a warning for each difference from Docker.
    """

    def __init__(
        self,
        contents: Mapping[str, Any],
        volumes: Mapping[str, str],
        networks: Mapping[str, str],
        warnings: list[str],
    ) -> None:
        self._contents = contents
        self._volumes = volumes
        self._networks = networks
        self.warnings = warnings

    def read(self, name: str, chosen: Mapping[str, Mapping[str, Any]]) -> Service:
        """Return a service. `chosen` has all services that the active profiles select.

        Raises:
            ComposeError: A key is invalid or not supported.
        """
        where = f"services.{name}."
        values = chosen[name]
        self._ignore(values, _IGNORED, where)
        defaults = {"stop_signal"} if values.get("stop_signal") in ("SIGTERM", "TERM") else set()
        check_keys(values, {*_KEYS, *_IGNORED, *defaults}, where, _INSTEAD)
        image = to_text(values.get("image"))
        build = self._read_build(values.get("build"), f"{where}build")
        if not image and build is None:
            raise ComposeError(f"{where}image: the key is missing")
        mounts = Mounts(self.warnings)
        mounts.add_volumes(values["volumes"], self._volumes, f"{where}volumes")
        for text in to_list(values.get("tmpfs") or [], f"{where}tmpfs"):
            mounts.add_tmpfs(text, f"{where}tmpfs")
        for kind in ("secrets", "configs"):
            mounts.add_uses(values[kind], kind, self._contents.get(kind), where + kind)
        mounts.complete(f"{where}volumes", is_read_only=to_flag(values.get("read_only")))
        options = self._read_options(values, where)
        copies_binds = options.pop("copy_binds", False)
        if mounts.volumes:
            options["volumes"] = mounts.volumes
        if mounts.mounts:
            options["mounts"] = mounts.mounts
        if mounts.tmpfs:
            options["tmpfs"] = list(mounts.tmpfs.values())
        networks, aliases = self._read_networks(values, where)
        for other in chosen.values():
            aliases += [alias for service, alias in _read_links(other) if service == name]
        hostnames = [name, values.get("hostname"), values.get("container_name"), *aliases]
        return Service(
            name=name,
            image=image,
            build=build,
            command=to_command(values.get("command"), f"{where}command", self.warnings),
            entrypoint=to_command(values.get("entrypoint"), f"{where}entrypoint", self.warnings),
            user=to_text(values.get("user")),
            working_dir=to_text(values.get("working_dir")),
            options=options,
            hostnames=_check_hostnames(hostnames, where),
            files=tuple(sorted(mounts.files, key=lambda each: each.target)),
            ports=_read_ports(values.get("ports"), f"{where}ports"),
            depends_on=_read_dependencies(values, chosen, f"{where}depends_on"),
            healthcheck=_read_healthcheck(values.get("healthcheck"), f"{where}healthcheck"),
            is_default=to_flag(values.get("x-default")),
            networks=networks,
            is_internal=self._is_internal(values),
            directories=mounts.directories,
            restart=read_restart(values, where),
            has_terminal=to_flag(values.get("tty")),
            has_input=to_flag(values.get("stdin_open")),
            is_logged=read_logging(values, where),
            architecture=read_architecture(values, where),
            writable_binds=() if copies_binds else tuple(mounts.writable_binds),
            may_pull=read_pull_policy(values, where),
        )

    def _is_internal(self, values: Mapping[str, Any]) -> bool:
        if mode := values.get("network_mode"):
            return bool(mode == "none")
        defined = self._contents.get("networks") or {}
        return all(
            to_flag((defined.get(key) or {}).get("internal"))
            for key in values.get("networks") or ["default"]
        )

    def _read_networks(
        self, values: Mapping[str, Any], where: str
    ) -> tuple[tuple[str, ...], list[str]]:
        """Return the networks of a service, and its aliases in them."""
        mode = values.get("network_mode")
        hint = "name the allowed addresses: `x-prism: {allow_dns: [...]}`"
        if mode and values.get("networks"):
            raise ComposeError(f"{where}network_mode: cannot be combined with `networks`")
        if mode not in (None, "", "none", "bridge"):
            raise ComposeError(f"{where}network_mode: not supported: {hint}")
        if mode:
            return ("bridge",) if mode == "bridge" else (), []
        names = set()
        aliases = []
        for key, value in (values.get("networks") or {"default": None}).items():
            place = f"{where}networks.{key}"
            if key not in self._networks:
                raise ComposeError(f"{place}: is missing in the `networks` of the file")
            settings = expect_mapping(value or {}, place)
            self._ignore(settings, _IGNORED_IN_NETWORK, f"{place}.")
            check_keys(
                settings, {"aliases", *_IGNORED_IN_NETWORK}, f"{place}.", _INSTEAD_IN_NETWORK
            )
            names.add(self._networks[key])
            aliases += to_list(settings.get("aliases") or [], f"{place}.aliases")
        return tuple(sorted(names)), aliases

    # ── Sandbox ──

    def _read_options(self, values: Mapping[str, Any], where: str) -> dict[str, Any]:
        cpus, memory, pids, reserved = self._read_limits(values, where)
        reservation = f"{where}deploy.resources.reservations.memory"
        host = replace(
            read_hardening(values, where),
            cpu=_to_cores(cpus),
            reserved_cpu=_to_cores(reserved.get("cpus")),
            memory_bytes=to_bytes(memory or 0, f"{where}mem_limit"),
            reserved_memory_bytes=to_bytes(reserved.get("memory") or 0, reservation),
            processes=to_count(pids or 0, f"{where}pids_limit"),
            gpus=self._read_gpus(values, where),
            runtime=to_text(values.get("runtime")),
            has_devices=self._read_devices(values, where),
            hostname=to_text(values.get("hostname")),
        )
        try:
            options = host.to_options()
            make_spec(options)  # fail before any service starts
            env = {"HOSTNAME": host.hostname} if host.hostname else {}
            options["env"] = validate_env(env | _with_values(values["environment"]), "environment")
        except InvalidArgumentError as error:
            raise ComposeError(where + error.message) from None
        if (grace := values.get("stop_grace_period")) is not None:
            options["stop_grace_period"] = to_seconds(grace, f"{where}stop_grace_period")
        labels: dict[str, str] = {}
        for key, value in (values.get("labels") or {}).items():
            try:
                labels |= validate_labels({key: value or ""}, f"{where}labels")
            # For example, the routing rules of a reverse proxy are not valid labels.
            except InvalidArgumentError as error:
                self.warnings.append(f"{error.message}; this label is ignored")
        if labels:
            options["labels"] = labels
        prism_options = _read_prism_options(values.get("x-prism"), f"{where}x-prism")
        if host.gpus and "devices" in prism_options:
            prism_options["devices"] = {GPU: host.gpus, **prism_options["devices"]}
        return {**options, **prism_options}

    def _read_devices(self, values: Mapping[str, Any], where: str) -> bool:
        """Return whether a service has `devices`. A device that no sandbox has is refused."""
        devices = expect_list(values.get("devices"), f"{where}devices")
        for each in devices:
            is_long = isinstance(each, Mapping)
            paths = (
                (each.get("source"), each.get("target")) if is_long else to_text(each).split(":")
            )
            source, target = map(to_text, (*paths, "")[:2])
            # The short form can have the permissions in place of the target.
            if not has_device(source, target if target.strip("rwm") else ""):
                raise ComposeError(
                    f"{where}devices: {source} is not supported: a sandbox can have its own "
                    f"{DEVICES_TEXT}; name other devices in `x-prism: {{devices: {{KIND: 1}}}}`"
                )
        return bool(devices)

    def _read_limits(
        self, values: Mapping[str, Any], where: str
    ) -> tuple[Any, Any, Any, Mapping[str, Any]]:
        """Return the limits of CPU time, memory and processes, and the reservations.

        A limit is None if there is none.
        """
        deploy = expect_mapping(values.get("deploy") or {}, f"{where}deploy")
        self._ignore(deploy, _IGNORED_IN_DEPLOY, f"{where}deploy.")
        known = {"resources", "replicas", "restart_policy", *_IGNORED_IN_DEPLOY}
        check_keys(deploy, known, f"{where}deploy.")
        for key, count in (
            ("deploy.replicas", deploy.get("replicas")),
            ("scale", values.get("scale")),
        ):
            if to_text(count) not in ("", "1"):
                raise ComposeError(f"{where}{key}: only 1 is supported")
        resources = expect_mapping(deploy.get("resources") or {}, f"{where}deploy.resources")
        check_keys(resources, {"limits", "reservations"}, f"{where}deploy.resources.")
        reserved = expect_mapping(
            resources.get("reservations") or {}, f"{where}deploy.resources.reservations"
        )
        check_keys(
            reserved, {"cpus", "memory", "devices"}, f"{where}deploy.resources.reservations."
        )
        limits = expect_mapping(resources.get("limits") or {}, f"{where}deploy.resources.limits")
        check_keys(limits, {"cpus", "memory", "pids"}, f"{where}deploy.resources.limits.")
        return (
            values.get("cpus") or limits.get("cpus"),
            values.get("mem_limit") or limits.get("memory"),
            values.get("pids_limit") or limits.get("pids"),
            {"memory": values.get("mem_reservation"), **reserved},
        )

    def _read_gpus(self, values: Mapping[str, Any], where: str) -> int:
        """Return the number of reserved GPUs. `_read_limits` has validated the parent keys."""
        resources = (values.get("deploy") or {}).get("resources") or {}
        where += "gpus" if values.get("gpus") else "deploy.resources.reservations.devices"
        total = 0
        devices = expect_list((resources.get("reservations") or {}).get("devices"), where)
        short = [{}] if values.get("gpus") == "all" else expect_list(values.get("gpus"), where)
        for each in devices + [
            {"capabilities": ["gpu"], **expect_mapping(each, where)} for each in short
        ]:
            device = expect_mapping(each, where)
            check_keys(device, {"driver", "count", "device_ids", "capabilities"}, f"{where}.")
            capabilities = to_list(device.get("capabilities") or [], f"{where}.capabilities")
            if device.get("driver", "nvidia") != "nvidia" or "gpu" not in capabilities:
                hint = "name other devices in `x-prism: {devices: {KIND: 1}}`"
                raise ComposeError(f"{where}: only GPUs of NVIDIA are supported: {hint}")
            ids = to_list(device.get("device_ids") or [], f"{where}.device_ids")
            count = to_text(device.get("count")) or len(ids) or "all"
            # A sandbox has exclusive use of its devices, and its node is not known yet.
            if count in ("all", "-1") or "all" in ids:
                example = "gpus: [{count: 1}]" if short else "count: 1"
                hint = f"give their number, such as `{example}`"
                raise ComposeError(f"{where}: asking for all GPUs is not supported: {hint}")
            total += to_count(count, f"{where}.count")
        return total

    def _ignore(self, values: Mapping[str, Any], ignored: Mapping[str, str], where: str) -> None:
        """Add a warning for each key that is only a hint."""
        self.warnings += [
            f"{where}{key} is ignored: {ignored[key]}"
            for key, value in values.items()
            if key in ignored and value not in (None, False, [], {}, "", "no")
        ]

    def _read_build(self, values: Any, where: str) -> Build | None:
        if values is None:
            return None
        self._ignore(values, _IGNORED_IN_BUILD, f"{where}.")
        known = {"context", "dockerfile", "target", "args", *_IGNORED_IN_BUILD}
        if values.get("network") == "default":
            known.add("network")
        check_keys(values, known, f"{where}.", _INSTEAD_IN_BUILD)
        context: LocalPath = values["context"]
        if "://" in context.text or context.text.startswith("git@"):
            raise ComposeError(f"{where}.context: {context.text}: clone it, and name the directory")
        directory = context.inside(f"{where}.context")
        file = context.join(values.get("dockerfile") or "Dockerfile").inside(f"{where}.dockerfile")
        return Build(directory, file, to_text(values.get("target")), _with_values(values["args"]))


def _to_cores(value: Any) -> str:
    """Return a number of cores as a text; empty for 0, which means that there is no limit."""
    text = to_text(value or None)
    return text if text.strip("0.") else ""


def _read_prism_options(given: Any, where: str) -> dict[str, Any]:
    """Return `x-prism` as options of the SDK."""
    values = expect_mapping(given or {}, where)
    if unknown := values.keys() - _PRISM_KEYS.keys():
        known = ", ".join(sorted(_PRISM_KEYS))
        raise ComposeError(f"{where}: no option {', '.join(sorted(unknown))}; there are {known}")
    options = {
        key: _READERS[_PRISM_KEYS[key]](value, f"{where}.{key}")
        for key, value in values.items()
        if value is not None
    }
    try:
        make_spec(options)  # fail before any service starts
    except InvalidArgumentError as error:
        raise ComposeError(f"{where}.{error.message}") from None
    return options


def _with_values(pairs: Mapping[str, str | None]) -> dict[str, str]:
    return {name: value for name, value in pairs.items() if value is not None}


def _read_links(values: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the `links` of a service: each linked service with its alias, or with ""."""
    return [each.partition(":")[::2] for each in to_list(values.get("links") or [], "links")]


def _check_hostnames(names: list[Any], where: str) -> tuple[str, ...]:
    try:
        hostnames = dict.fromkeys(
            parse_hostname(str(each), "hostname")
            for each in names
            if each not in (None, "", "localhost")
        )
    except InvalidArgumentError as error:
        raise ComposeError(f"{where}{error.message}") from None
    if len(hostnames) > HOSTNAMES_MAX:
        raise ComposeError(f"{where}networks: {len(hostnames)} names; use at most {HOSTNAMES_MAX}")
    return tuple(hostnames)


def _read_ports(given: Any, where: str) -> tuple[str, ...]:
    """Return the ports as LOCAL_PORT:SANDBOX_PORT, for `prismctl sandbox forward`."""
    mappings = []
    for entry in expect_list(given, where):
        text = entry
        if isinstance(entry, dict):
            text = f"{to_text(entry.get('published'))}:{to_text(entry.get('target'))}"
        if (match := _PORTS.fullmatch(to_text(text)[:100])) is None:
            raise ComposeError(f"{where}: {entry!r} is not a port such as 8080:80")
        first = parse_integer(match[2])
        ports = range(first, parse_integer(match[3] or match[2]) + 1)[:_PORTS_MAX]
        local = parse_integer(match[1] or match[2])
        mappings += [f"{local + port - first}:{port}" for port in ports]
    return tuple(dict.fromkeys(mappings))


def _read_dependencies(
    values: Mapping[str, Any], chosen: Mapping[str, Any], where: str
) -> dict[str, Condition]:
    conditions: dict[str, Condition] = {name: "service_started" for name, _ in _read_links(values)}
    for key, value in (values.get("depends_on") or {}).items():
        settings = expect_mapping(value or {}, f"{where}.{key}")
        check_keys(settings, {"condition", "required", "restart"}, f"{where}.{key}.")
        condition = settings.get("condition", "service_started")
        if condition not in get_args(Condition):
            allowed = ", ".join(get_args(Condition))
            raise ComposeError(f"{where}.{key}.condition: must be one of {allowed}")
        if key in chosen or to_flag(settings.get("required", True)):
            conditions[key] = condition
    return conditions


def _read_healthcheck(given: Any, where: str) -> dict[str, Any]:
    """Return the values that are set, as in Docker's `Healthcheck`."""
    values = expect_mapping(given or {}, where)
    check_keys(values, {"test", "retries", "disable", *_HEALTH_TIMES}, f"{where}.")
    test = values.get("test")
    if to_flag(values.get("disable")) or test in ("NONE", ["NONE"]):
        return {"Test": ["NONE"]}
    words = (
        ["CMD-SHELL", test]
        if test and isinstance(test, str)
        else to_list(test or [], f"{where}.test")
    )
    if words and (words[0] not in ("CMD", "CMD-SHELL") or len(words) < 2):
        raise ComposeError(f"{where}.test: must begin with CMD or CMD-SHELL, and a command")
    check = {"Test": words, "Retries": to_count(values.get("retries") or 0, f"{where}.retries")}
    for key, name in _HEALTH_TIMES.items():
        check[name] = round(to_seconds(values.get(key) or "0", f"{where}.{key}") * 1e9)
    return {name: value for name, value in check.items() if value}
