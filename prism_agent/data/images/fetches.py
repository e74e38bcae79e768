"""Deduplicates concurrent transfers of the same image or snapshot from other nodes."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from typing import Final, TypeVar

from prism_agent.data.images.pull import OnProgress, PullProgress
from prism_contract.errors import CopyInProgressError, PrismError

Result = TypeVar("Result")

#: Polling interval for the leader, while another node fetches the same object from outside.
_ASK_EVERY_S: Final = 0.25


@dataclass(slots=True)
class _Fetch:
    """All callers that need one image or snapshot."""

    #: Held by the caller that runs the fetch. If that caller is cancelled, the next one takes over.
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    listeners: list[OnProgress] = field(default_factory=list)
    #: Why the last attempt has failed.
    failure: PrismError | None = None

    def report(self, progress: PullProgress) -> None:
        for listener in tuple(self.listeners):
            listener(progress)


class Fetches:
    """The transfers of images, or of snapshots, to this node."""

    def __init__(self) -> None:
        self._fetches: dict[Hashable, _Fetch] = {}
        self._near, self._far = asyncio.Lock(), asyncio.Lock()

    def turn(self, region: str = "") -> asyncio.Lock:
        """Return the lock that serializes transfers, because one transfer can saturate the network.

        Args:
            region: The region that sends it; empty: this one. A slow link between regions does not
                delay the transfers within this one.
        """
        return self._far if region else self._near

    async def run(
        self,
        key: Hashable,
        fetch: Callable[[OnProgress], Awaitable[Result]],
        on_progress: OnProgress,
    ) -> Result:
        """Run a fetch. Concurrent callers with the same key share its progress and its failure.

        Args:
            key: Identifies the image or snapshot.
            fetch: Fetches the object, and returns immediately if the node has it. It is retried
                while the leader reports that another node is fetching the object from a registry or
                a region.
            on_progress: Called when the progress changes, also that of the other node.
        """
        shared = self._fetches.setdefault(key, _Fetch())
        shared.listeners.append(on_progress)
        earlier = shared.failure
        try:
            async with shared.lock:
                if shared.failure is not None and shared.failure is not earlier:
                    raise shared.failure
                while True:
                    try:
                        return await fetch(shared.report)
                    except PrismError as error:
                        if error.reason != CopyInProgressError.reason:
                            shared.failure = error
                            raise
                        sizes = (error.metadata.get(name, "0") for name in PullProgress._fields)
                        shared.report(PullProgress(*map(int, sizes)))
                    await asyncio.sleep(_ASK_EVERY_S)
        finally:
            shared.listeners.remove(on_progress)
            if not shared.listeners:
                del self._fetches[key]
