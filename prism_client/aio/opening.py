"""Results that can be awaited, or used with `async with`."""

from collections.abc import Callable, Coroutine, Generator
from functools import wraps
from typing import Any, Generic, ParamSpec, Protocol, TypeVar

Parameters = ParamSpec("Parameters")


class Closable(Protocol):
    """An object that `async with` closes."""

    async def __aenter__(self) -> Any: ...

    async def __aexit__(self, kind: Any, error: Any, trace: Any, /) -> None: ...


Opened = TypeVar("Opened", bound=Closable)


class Opening(Generic[Opened]):
    """An object that is being created.

    `await` returns the object. `async with` returns it too, and closes it at the end of the block.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, Opened]) -> None:
        self._coroutine = coroutine
        self._opened: Opened | None = None

    def __await__(self) -> Generator[Any, None, Opened]:
        return self._coroutine.__await__()

    def close(self) -> None:
        """Discard the object without awaiting it."""
        self._coroutine.close()

    async def __aenter__(self) -> Opened:
        self._opened = await self._coroutine
        await self._opened.__aenter__()
        return self._opened

    async def __aexit__(self, *error: Any) -> None:
        if self._opened is not None:
            await self._opened.__aexit__(*error)


def awaitable_context_manager(
    method: Callable[Parameters, Coroutine[Any, Any, Opened]],
) -> Callable[Parameters, Opening[Opened]]:
    """Let the result of a method be used with `await` and with `async with`."""

    @wraps(method)
    def open_it(*args: Parameters.args, **kwargs: Parameters.kwargs) -> Opening[Opened]:
        return Opening(method(*args, **kwargs))

    return open_it
