"""Hides the values of environment variables and secrets from callers who have only read access.

Variables are often secrets. They are removed from the encoded answer of a call, so one mechanism
covers all calls, and other callers have no overhead.
"""

import functools
import json
from collections.abc import Callable, Mapping
from typing import Any, Final

from google.protobuf.descriptor import Descriptor
from google.protobuf.message_factory import GetMessageClass
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_control.calls.agent_calls import find_method
from prism_control.state.specs import Spec
from prism_daemon_base import caller

#: The placeholder that a caller sees instead of each value.
HIDDEN: Final = "***"
#: The keys of an image's configuration that stay visible. The other keys repeat variables and build
#: arguments: the build history, the ONBUILD steps, and the settings of the build's container.
_VISIBLE_KEYS: Final = frozenset({"architecture", "variant", "os", "created", "config", "rootfs"})
_VISIBLE_SETTINGS: Final = frozenset(
    {
        "User",
        "WorkingDir",
        "Entrypoint",
        "Cmd",
        "Healthcheck",
        "ExposedPorts",
        "Volumes",
        "StopSignal",
        "Labels",
    }
)


def hides_output(spec: Spec) -> bool:
    """Return whether the caller is a viewer, and the programs of a sandbox can print secrets."""
    is_viewer = caller.identity.get().role < caller.Role.USER
    return is_viewer and any(not use.hosts for use in spec.secrets)


@functools.cache
def value_remover(method: str) -> Callable[[bytes], bytes] | None:
    """Return a function that removes the values from an encoded answer.

    Args:
        method: "/package.Service/Method" of a call for users.

    Returns:
        The function; None if the answers of this method have no environment variables.
    """
    kind = find_method(method).output_type
    if not _has_values(kind):
        return None
    parse = GetMessageClass(kind).FromString

    def remove(answer: bytes) -> bytes:
        message = parse(answer)
        _hide(message)
        return message.SerializeToString()

    return remove


@functools.cache
def _has_values(kind: Descriptor) -> bool:
    """Return whether a message has environment variables, also in a message inside of it."""
    return kind.full_name in _HIDE or bool(_parts_with_values(kind))


@functools.cache
def _parts_with_values(kind: Descriptor) -> tuple[tuple[str, bool], ...]:
    """Return the message fields that contain variables, and whether each one is repeated.

    The recursion ends, because these calls have no recursive message types.
    """
    return tuple(
        (field.name, field.is_repeated)
        for field in kind.fields
        if field.message_type is not None and _has_values(field.message_type)
    )


def _hide(message: Any) -> None:
    kind = message.DESCRIPTOR
    if (hide := _HIDE.get(kind.full_name)) is not None:
        hide(message)
    for name, is_list in _parts_with_values(kind):
        part = getattr(message, name)
        for each in part if is_list else (part,):
            _hide(each)


def _hide_variables(message: sandbox_pb2.SandboxSpec | image_pb2.ImageConfig) -> None:
    for name in tuple(message.env):
        message.env[name] = HIDDEN


def _hide_configuration(image: image_pb2.Image) -> None:
    if not image.config_json:
        return
    config = json.loads(image.config_json)
    shown = {name: value for name, value in config.items() if name in _VISIBLE_KEYS}
    if settings := shown.get("config"):
        shown["config"] = _without_values(settings)
    image.config_json = json.dumps(shown)


def _without_values(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the part `config` of an image's configuration with only the names of variables."""
    shown = {name: value for name, value in settings.items() if name in _VISIBLE_SETTINGS}
    if variables := settings.get("Env"):
        shown["Env"] = [f"{each.partition('=')[0]}={HIDDEN}" for each in variables]
    return shown


#: The function that hides the values of a message, by the type of the message.
_HIDE: Final[Mapping[str, Callable[[Any], None]]] = {
    sandbox_pb2.SandboxSpec.DESCRIPTOR.full_name: _hide_variables,
    image_pb2.ImageConfig.DESCRIPTOR.full_name: _hide_variables,
    image_pb2.Image.DESCRIPTOR.full_name: _hide_configuration,
}
