"""Adds to the results of frameworks what they have no field for, such as the usage."""

from typing import Final, TypeVar

from prism_client.aio.results import Result

_Converted = TypeVar("_Converted")
#: Tells a model that the output was longer than the limit.
CUT_NOTE: Final = "[the beginning of the output is missing]\n"


def with_usage(converted: _Converted, result: Result) -> _Converted:
    """Return the result of a framework, with the attribute `usage` of Prism's result."""
    vars(converted)["usage"] = result.usage
    return converted


def output_of(result: Result) -> str:
    """Return the standard output for a model, with a first line that says if it was cut."""
    return f"{CUT_NOTE}{result.stdout}" if result.is_truncated else result.stdout


def memory_note(result: Result) -> str:
    """Return a sentence for the model if a process was killed for lack of memory, or nothing."""
    if result.reason == "OUT_OF_MEMORY":
        return "The command was killed, because the sandbox has no more memory."
    if result.usage is not None and result.usage.oom_kills:
        return "A process was killed, because the sandbox has no more memory."
    return ""
