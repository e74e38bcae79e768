"""Tracks the recoveries of sandboxes that a program has been told of (docs/adr/0251)."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_contract.causes import KNOWN_RECOVERIES
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.rpc.channels import extra_metadata
from prism_contract.rpc.status import RemoteError

#: Maximum number of restored sandboxes that a connection tracks. The limit is needed because a
#: gateway runs for months.
_RECOVERIES_MAX: Final = 100_000
#: True in a task whose errors the program never sees. Its errors mark no recovery as reported.
is_background: Final = ContextVar("is_background", default=False)


class RecoveryTracker:
    """The recoveries that the users of a connection know.

    Attributes:
        recoveries: For each sandbox id, the value of `Sandbox.recoveries` that this program has
            seen.
    """

    def __init__(self) -> None:
        self.recoveries: dict[str, int] = {}
        #: For some of these sandboxes: the last `durable_step` that a response has had.
        self._durable_steps: dict[str, int] = {}

    @contextmanager
    def reporting_if_raised(self, sandbox_id: str) -> Iterator[None]:
        """Count a recovery as reported only if its error leaves the block.

        For a block that can drop an error: it has tasks, or cleans up after another error. The next
        call then gets the report again.
        """
        token = is_background.set(True)
        try:
            try:
                yield
            finally:
                is_background.reset(token)
        except RemoteError as error:
            if error.metadata.get("sandbox_id") == sandbox_id:
                self._count_recoveries(error)
            raise

    def note_durable_step(self, sandbox_id: str, step: int) -> None:
        """Remember the `durable_step` of a response, so that a later call notices its loss."""
        if sandbox_id in self.recoveries and step > self._durable_steps.get(sandbox_id, 0):
            self._durable_steps[sandbox_id] = step

    def _epoch_of(self, sandbox: sandbox_pb2.Sandbox) -> str:
        """Return the value of `KNOWN_RECOVERIES` for a call to a sandbox.

        The record of the first call gives the initial value. Later records do not count, because a
        program that lists sandboxes or connects again has not seen an error.
        """
        can_recover = sandbox.spec.on_node_loss == sandbox_pb2.ON_NODE_LOSS_RESTORE
        if (can_recover or sandbox.recoveries) and sandbox.id not in self.recoveries:
            self._record_recoveries(sandbox.id, sandbox.recoveries)
        epoch = self.recoveries.get(sandbox.id, 0)
        step = self._durable_steps.get(sandbox.id)
        return f"{epoch}.{step}" if step else str(epoch)

    def _count_recoveries(self, error: RemoteError) -> RemoteError:
        count = error.metadata.get("recoveries", "")
        sandbox_id = error.metadata.get("sandbox_id")
        if sandbox_id and is_integer(count) and not is_background.get():
            self._record_recoveries(sandbox_id, parse_integer(count))
            self._durable_steps.pop(sandbox_id, None)  # if that step is lost, the error says so
        return error

    def _record_recoveries(self, sandbox_id: str, count: int) -> None:
        """Record how many recoveries of a sandbox this program has seen."""
        self.recoveries[sandbox_id] = count
        # After an eviction, at worst a recovery is reported twice.
        if len(self.recoveries) > _RECOVERIES_MAX:
            del self.recoveries[oldest := next(iter(self.recoveries))]
            self._durable_steps.pop(oldest, None)


@contextmanager
def send_known_recoveries(recoveries: int | str | None) -> Iterator[None]:
    """Let the calls in the block fail if a recovery after the first `recoveries` has lost anything.

    The outermost block decides. So retries send the same number, even if another task has received
    the error in the meantime. None sends no number.
    """
    metadata = extra_metadata.get()
    if recoveries is not None and KNOWN_RECOVERIES not in dict(metadata):
        metadata = (*metadata, (KNOWN_RECOVERIES, str(recoveries)))
    token = extra_metadata.set(metadata)
    try:
        yield
    finally:
        extra_metadata.reset(token)
