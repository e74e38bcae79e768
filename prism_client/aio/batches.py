"""Iterators whose items arrive in batches, such as the lines in a piece of output.

The sync SDK waits for the event loop once for each batch, and takes the items in its own thread.
"""

from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import suppress
from itertools import repeat
from typing import Any, TypeVar

Item = TypeVar("Item")
Batches = AsyncGenerator[Iterator[Item], None]


class BatchedIterator(AsyncIterator[Item]):
    """Yields the items of batches one by one.

    Attributes:
        batches: Any thread may iterate over a batch, and may stop before its end.
    """

    def __init__(self, batches: Batches[Item]) -> None:
        self.batches = batches
        self._batch: Iterator[Item] = iter(())

    async def __anext__(self) -> Item:
        while True:
            for item in self._batch:
                return item
            self._batch = await anext(self.batches)

    async def aclose(self) -> None:
        """End the iteration."""
        self._batch = iter(())
        await self.batches.aclose()


def take_each(queue: deque[Any], *conversions: Callable[[Any], Any]) -> Iterator[Any]:
    """Remove the items of a queue one at a time, and yield them, until the queue is empty.

    An item stays in the queue until the caller asks for it, so the next reader gets all others.

    Args:
        queue: Other threads may use it at the same time.
        conversions: Are applied to each item in turn. They must be written in C: then no signal
            handler runs between the removal of an item and its delivery, and Ctrl-C loses none.
    """
    # `iter(queue.popleft, None)` would call each item's `__eq__`, which can be written in Python.
    items: Iterator[Any] = map(deque.popleft, repeat(queue))
    for convert in conversions:
        items = map(convert, items)
    with suppress(IndexError):
        yield from items
