"""Adds the usage of a command to the results of frameworks, which have no field for it."""

from typing import TypeVar

from prism_client.aio.results import Result

_Converted = TypeVar("_Converted")


def with_usage(converted: _Converted, result: Result) -> _Converted:
    """Return the result of a framework, with the attribute `usage` of Prism's result."""
    vars(converted)["usage"] = result.usage
    return converted


def memory_note(result: Result) -> str:
    """Return a sentence for the model if a process was killed for lack of memory, or nothing."""
    if result.reason == "OUT_OF_MEMORY":
        return "The command was killed, because the sandbox has no more memory."
    if result.usage is not None and result.usage.oom_kills:
        return "A process was killed, because the sandbox has no more memory."
    return ""
