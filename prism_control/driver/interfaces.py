"""The components that the driver works with. The simulator and tests replace them."""

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol, TypeVar

from prism_contract.errors import PrismError
from prism_contract.threads import start_in_thread
from prism_control.raft.types import Message
from prism_control.state.commands import Proposal

T = TypeVar("T")


class Disk:
    """Runs disk writes one after another in a thread, so they do not block the event loop."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "raft-disk")

    async def run(self, function: Callable[..., T], *args: Any) -> T:
        """Call `function(*args)` after all earlier jobs; return its result or raise its error."""
        return await start_in_thread(function, *args, pool=self._thread)

    def close(self) -> None:
        """Wait until the running job is done, then end the thread."""
        self._thread.shutdown()


class StateMachine(Protocol):
    """The replicated state machine, which applies committed entries in order."""

    def apply(self, index: int, data: bytes, proposal: Proposal | None = None) -> object:
        """Apply one entry and return its result, which goes to the caller that proposed it.

        Args:
            index: Log index of the entry.
            data: Encoded commands of the entry.
            proposal: The decoded form of `data`, if this member still has it; this saves decoding.
        """

    def snapshot(self) -> Callable[[], Iterable[bytes]]:
        """Freeze the current state; return a function that encodes it, in any thread."""

    def restore(self, chunks: Iterable[bytes]) -> Callable[[], None]:
        """Decode a snapshot, in any thread.

        Returns:
            A function that makes the decoded state the current one. Call it on the event loop.
        """


class Batch(Protocol):
    """Commands that are proposed as one log entry, with the callers that wait for the result."""

    @property
    def proposal(self) -> Proposal:
        """The commands."""

    @property
    def data(self) -> bytes:
        """The encoded commands."""

    def resolve(self, result: object) -> None:
        """Return the result to the callers: the entry is committed and applied."""

    def fail(self, error: Exception) -> None:
        """Raise an error in the callers: nothing was proposed, or the outcome is unknown."""


class ProposalSource(Protocol):
    """The queue of proposals. The driver empties it once in each loop iteration."""

    @property
    def has_pending(self) -> bool:
        """Whether the queue has requests; `take` may still hold them back to form a batch."""

    def take(self) -> Sequence[Batch]:
        """Return the next entries to propose. Called on the leader only."""

    def fail_all(self, error: PrismError) -> None:
        """Fail all queued requests, because this member is not the leader."""


class MessageSink(Protocol):
    """Sends Raft messages to peers."""

    def send(self, messages: Iterable[Message]) -> None:
        """Queue messages for sending. Delivery is not guaranteed."""
