"""Puts options into a request, and finds the option for a field in the server's errors."""

from collections.abc import Mapping, MutableMapping
from functools import reduce
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.arguments import new_lifetime
from prism_client.options.table import OPTIONS, Option
from prism_contract.errors import InvalidArgumentError
from prism_contract.specs import reset

#: The option that sets each field of a spec. Of two options with one field, the first sets it all.
_OPTION_OF_FIELD: Final = {
    option.field.removeprefix("spec."): option
    for option in reversed(OPTIONS.values())
    if option.field.startswith("spec.")
}
#: The parts of fields that the server's errors name.
_OPTION_OF_PART: Final = {
    "start_command.args": OPTIONS["start_command"],
    "start_command.ready_check": OPTIONS["ready_check"],
}


def apply_options(request: pb.CreateSandboxRequest, options: Mapping[str, Any]) -> None:
    """Set the fields of a request. None is the same as a missing option.

    Raises:
        InvalidArgumentError: An option has an invalid value. The error's `field` is its name.
        TypeError: A value has a wrong type.
    """
    spec = request.spec
    cleared: list[str] = []
    for name, option in OPTIONS.items():
        if (given := options.get(name)) is None:
            continue
        value = option.parse(given)
        # A switch that is off is refused too: a copy would ignore it, and inherit the original's.
        if option.needs and options.get(option.needs) in (None, False):
            raise InvalidArgumentError(f"{name}: give {option.needs} too", field=name)
        if name == "reset":
            cleared += value or ()
        elif option.resets and value in (None, 0):
            cleared.append(name)
        elif value is not None:
            _set(request, option, value)
    if spec.network.allow or spec.network.allow_dns:
        if options.get("network") == "none":
            name = "allow" if spec.network.allow else "allow_dns"
            raise InvalidArgumentError(f"{name}: needs --network egress", field=name)
        spec.network.mode = pb.NETWORK_MODE_EGRESS
    if options.get("read_only") == "seal":
        spec.seal = True
    paths = list(map(_reset_path, cleared))
    reset(pb.SandboxSpec(), paths)  # checks the paths
    spec.reset.extend(paths)


def make_spec(options: Mapping[str, Any]) -> pb.SandboxSpec:
    """Return a spec that has only these options. It fails like `apply_options`."""
    request = pb.CreateSandboxRequest()
    apply_options(request, options)
    return request.spec


def make_update(options: Mapping[str, Any]) -> pb.UpdateSandboxRequest:
    """Return the request that changes these options. It fails like `apply_options`.

    "never" removes `ttl` and `idle_timeout`, and False removes `start_command`.
    """
    spec = make_spec({**options, "ttl": None, "idle_timeout": None})
    request = pb.UpdateSandboxRequest(
        labels=spec.labels,
        limits=spec.limits if spec.limits.ByteSize() else None,
        ttl=new_lifetime("ttl", options.get("ttl")),
        idle_timeout=new_lifetime("idle_timeout", options.get("idle_timeout")),
        on_idle=spec.on_idle,
        start_command=spec.start_command if spec.HasField("start_command") else None,
        remove_start_command=options.get("start_command") is False,
    )
    if options.get("allow") is not None or options.get("allow_dns") is not None:
        request.network.CopyFrom(spec.network)
        request.network.mode = pb.NETWORK_MODE_EGRESS  # also without any rule
    return request


def _set(request: pb.CreateSandboxRequest, option: Option, value: Any) -> None:
    """Set the field of an option. A message, a map or a list is merged into the current value."""
    *path, last = option.field.split(".", 2)  # the key of a map can have dots
    parent: Any = reduce(getattr, path, request)
    try:
        if isinstance(parent, MutableMapping):
            parent[last] = value
        else:
            parent.MergeFrom(type(parent)(**{last: value}))
    except ValueError:
        text = f"{option.name}: {value} is out of range"
        raise InvalidArgumentError(text, field=option.name) from None


def _reset_path(name: str) -> str:
    """Return the entry of `SandboxSpec.reset` for an option. Other texts are entries already."""
    path = OPTIONS[name].field.removeprefix("spec.") if name in OPTIONS else ""
    if path not in _OPTION_OF_FIELD or _OPTION_OF_FIELD[path].name != name:
        return name
    return "network" if path.startswith("network.") else path  # a copy inherits it as a whole


def find_option(field: str) -> Option | None:
    """Return the option that sets a field such as spec.ttl or limits.disk_bytes, if one does."""
    path = field.removeprefix("spec.")
    # Without the prefix, a field such as `image` can belong to any request.
    return _OPTION_OF_FIELD.get(path) or _OPTION_OF_PART.get(path) if "." in field else None


def name_option(message: str) -> str:
    """Replace the request field at the start of an error message by the name of its option."""
    field, colon, rest = message.partition(": ")
    path, bracket, key = field.partition("[")
    option = find_option(path)
    name = option.name if option else path.removeprefix("spec.")
    return f"{name}{bracket}{key}: {rest}" if colon else message
