"""The progress of transfers to this node. Callers that need the same data share one transfer."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias, TypeVar

from prism_contract.errors import CopyInProgressError, PrismError
from prism_contract.numerals import parse_integer

Result = TypeVar("Result")

#: Polling interval for the leader, while another node fetches the same object from outside.
_POLL_INTERVAL_S: Final = 0.25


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
        self._local_lock = asyncio.Lock()
        self._cross_region_lock = asyncio.Lock()

    def turn(self, region: str = "") -> asyncio.Lock:
        """Return the lock that serializes transfers, because one transfer can saturate the network.

        Args:
            region: The source region; empty means this region. A slow link between regions does not
                delay the transfers within this region.
        """
        return self._cross_region_lock if region else self._local_lock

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
            on_progress: Called when the progress of this node or of the other node changes.
        """
        shared = self._fetches.setdefault(key, _Fetch())
        shared.listeners.append(on_progress)
        earlier_failure = shared.failure
        try:
            async with shared.lock:
                if shared.failure is not None and shared.failure is not earlier_failure:
                    raise shared.failure
                while True:
                    try:
                        return await fetch(shared.report)
                    except PrismError as error:
                        if error.reason != CopyInProgressError.reason:
                            shared.failure = error
                            raise
                        sizes = (error.metadata.get(name, "0") for name in PullProgress._fields)
                        shared.report(PullProgress(*map(parse_integer, sizes)))
                    await asyncio.sleep(_POLL_INTERVAL_S)
        finally:
            shared.listeners.remove(on_progress)
            if not shared.listeners:
                del self._fetches[key]
