"""Readable names of enum values, such as READY for SANDBOX_STATE_READY."""

from typing import Any

from prism.sandbox.v1 import sandbox_pb2


def enum_name(enum: Any, number: int) -> str:
    """Return the name of a value without its enum's prefix; the number if the value is unknown.

    Args:
        enum: The enum's descriptor, such as `SandboxState.DESCRIPTOR`.
        number: The value.
    """
    value = enum.values_by_number.get(number)
    if value is None:
        return str(number)
    zero = enum.values_by_number[0].name
    return str(value.name).removeprefix(zero.removesuffix("UNSPECIFIED"))


def state_name(number: int) -> str:
    """Return the name of a sandbox state, such as READY."""
    return enum_name(sandbox_pb2.SandboxState.DESCRIPTOR, number)
