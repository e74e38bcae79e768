"""Errors as plain data, for the messages between the agent and a worker."""

import traceback
from collections.abc import Iterator
from typing import Annotated, Final, Self, TypeAlias

import msgspec
from msgspec import Meta

from prism_agent.errors import StartError
from prism_contract.errors import PrismError

#: Longer texts and paths are cut. They reach logs and clients.
_TEXT_LENGTH_MAX: Final = 16_384
#: Maximum number of base classes, and of items of metadata.
_ITEMS_MAX: Final = 32
_Text: TypeAlias = Annotated[str, Meta(max_length=_TEXT_LENGTH_MAX)]


class UnexpectedError(Exception):
    """The other process has raised an error that no `Failure` can describe."""


class Failure(msgspec.Struct, array_like=True, tag=True):
    """The error of a job or of a request."""

    #: The names of its class and of the base classes. The receiver takes the first that it accepts.
    classes: Annotated[list[_Text], Meta(max_length=_ITEMS_MAX)]
    text: _Text
    trace: _Text = ""
    #: Whether a job has only passed on the last error that the agent has sent to it.
    is_of_agent: bool = False
    #: For an OSError. `path` is a file name of the type bytes, which names a file of a sandbox.
    errno: Annotated[int, Meta(ge=0, lt=4096)] | None = None
    path: bytes | None = None
    #: For a PrismError.
    reason: _Text = ""
    field: _Text = ""
    retry_after_s: Annotated[float, Meta(ge=0, le=86_400)] | None = None
    metadata: Annotated[dict[_Text, _Text], Meta(max_length=_ITEMS_MAX)] = {}

    @classmethod
    def of(cls, error: Exception) -> Self:
        """Describe an error."""
        failure = cls([it.__name__ for it in type(error).__mro__], _cut(str(error)))
        failure.trace = _cut("".join(traceback.format_tb(error.__traceback__)))
        if isinstance(error, PrismError):
            failure.reason = error.reason
            failure.field = error.field
            failure.retry_after_s = error.retry_after_s
            failure.metadata = error.metadata
        elif isinstance(error, OSError) and error.errno is not None:
            failure.errno = error.errno
            failure.text = _cut(error.strerror or "")
            if isinstance(error.filename, bytes):
                failure.path = error.filename[:_TEXT_LENGTH_MAX]
        return failure

    def to_error(self) -> Exception:
        """Return an error of one of the accepted classes, or else an UnexpectedError."""
        accepted = {it.__name__: it for it in _accepted_classes()}
        kind = next((accepted[it] for it in self.classes if it in accepted), None)
        error: Exception
        if kind is None:
            error = UnexpectedError(*self.classes[:1], self.text)
        elif issubclass(kind, PrismError):
            error = kind(
                self.text,
                field=self.field,
                retry_after_s=self.retry_after_s,
                reason=self.reason,
                metadata=self.metadata,
            )
        elif kind is OSError and self.errno is not None:
            error = OSError(self.errno, self.text, self.path)
        else:
            error = kind(self.text)
        error.add_note(self.trace)
        return error


def _accepted_classes() -> Iterator[type[Exception]]:
    yield from (OSError, MemoryError, ValueError)
    for base in (PrismError, StartError):
        waiting: list[type[Exception]] = [base]
        while waiting:
            kind = waiting.pop()
            if kind.__init__ is base.__init__:  # others need arguments that a `Failure` lacks
                yield kind
                waiting += (it for it in kind.__subclasses__() if _is_of_node(it))


def _is_of_node(kind: type) -> bool:
    return kind.__module__.startswith(("prism_agent.", "prism_daemon_base.", "prism_contract."))


def _cut(text: str) -> str:
    """Return a text that fits into a message. File names can contain lone surrogates."""
    return text.encode(errors="backslashreplace").decode()[:_TEXT_LENGTH_MAX]
