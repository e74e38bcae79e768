"""A pull in progress, which several sandboxes can wait for."""

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, TypeAlias

from prism_agent.data.images.errors import ImageError
from prism_agent.data.images.image import Image, OwnedName

_REPORT_EVERY_S: Final = 0.1


class PullProgress(NamedTuple):
    """The progress of a pull.

    Attributes:
        done_bytes: Bytes of the layers that the node already has.
        total_bytes: Size of all layers, compressed if they come from a registry; 0 if it is not
            known yet.
    """

    done_bytes: int
    total_bytes: int


OnProgress: TypeAlias = Callable[[PullProgress], None]


class Pull:
    """A pull in progress. It is cancelled when nobody waits for it any more.

    Args:
        name: Reference that the image gets.
    """

    def __init__(self, name: OwnedName) -> None:
        self.name = name
        self._listeners: list[Callable[[PullProgress], None]] = []
        self._result: asyncio.Future[Image] = asyncio.get_running_loop().create_future()
        self._task: asyncio.Task[None] | None = None

    def start(self, task: "asyncio.Task[None]") -> None:
        """Set the task that performs the pull."""
        self._task = task

    async def wait(self, on_progress: Callable[[PullProgress], None]) -> Image:
        """Wait until the pull is complete, and return the image.

        Args:
            on_progress: Called when the progress changes.

        Raises:
            ImageError: The pull failed.
        """
        self._listeners.append(on_progress)
        try:
            return await asyncio.shield(self._result)
        finally:
            self._listeners.remove(on_progress)

    @property
    def is_abandoned(self) -> bool:
        """Whether nobody waits for it."""
        return not self._listeners

    def cancel(self) -> None:
        """Stop the pull, unless it is complete."""
        if self._task is not None and not self._result.done():
            self._task.cancel()
            self.finish(ImageError(f"image {self.name}: the pull was cancelled"))

    def finish(self, result: Image | Exception) -> None:
        """Deliver the result to all waiters."""
        if self._result.done():
            return
        if isinstance(result, Exception):
            self._result.set_exception(result)
            # Mark the exception as retrieved, because there may be no waiter left.
            self._result.exception()
        else:
            self._result.set_result(result)

    def report(self, progress: PullProgress) -> None:
        """Report progress to all waiters."""
        for listener in tuple(self._listeners):
            listener(progress)

    def counter(self, sizes: Mapping[str, int]) -> Callable[[str, int], None]:
        """Return a thread-safe callback that takes a layer and its bytes received so far.

        Args:
            sizes: The size of each layer.
        """
        loop, done, total_bytes = (
            asyncio.get_running_loop(),
            dict.fromkeys(sizes, 0),
            sum(sizes.values()),
        )
        due_s = 0.0

        def count(layer: str, done_bytes: int) -> None:
            nonlocal due_s
            done[layer] = done_bytes
            if done_bytes == sizes[layer] or time.monotonic() >= due_s:
                due_s = time.monotonic() + _REPORT_EVERY_S
                loop.call_soon_threadsafe(
                    lambda: self.report(PullProgress(sum(done.values()), total_bytes))
                )

        return count
