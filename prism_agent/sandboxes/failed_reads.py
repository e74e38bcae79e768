"""Reports failed reads of a sandbox's image in its status and in the results of its commands.

A failed read does not stop a sandbox, because most sandboxes never need the missing data.
`Histories.read_failed` has the exception.
"""

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import TypeAlias

from prism_agent.data.chunks.fetcher import DataUnavailableError
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.storage.record import Record
from prism_contract.causes import explain_unavailable_data
from prism_contract.errors import PrismError

#: Like `ImageStore.read_failure_reason`, but for all images and layers of a sandbox.
FindFailure: TypeAlias = Callable[[Record, float | None], str | None]


class FailedReads:
    """Finds the failed reads that concern a sandbox.

    Args:
        report: Reports the sandbox with an id to the leader.
    """

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self.find: FindFailure = lambda _record, _since_s: None
        #: Called with a sandbox whose read may have failed, and the reason.
        self.on_failure: Callable[[SandboxHandle, str], None] = lambda _handle, _why: None

    def since(self, handle: SandboxHandle, since_s: float) -> str | None:
        """Return why a read has failed after a wall clock time; None if none has."""
        if not _has_layers(handle.record):
            return None
        reason = self.find(handle.record, since_s)
        if reason:
            self.on_failure(handle, reason)
            self.update(handle)
        return reason and _message(reason)

    @contextlib.contextmanager
    def explaining(self, handle: SandboxHandle) -> Iterator[None]:
        """Turn an I/O error of a file call into a DataUnavailableError if image data is missing."""
        began_s = time.time()
        try:
            yield
        except PrismError as error:
            if error.reason != "FILE_EIO" or not (message := self.since(handle, began_s)):
                raise
            raise explain_unavailable_data(DataUnavailableError(message)) from None

    def update(self, handle: SandboxHandle) -> None:
        """Report a sandbox when reads of its image begin to fail, or have recovered."""
        record = handle.record
        is_running = _has_layers(record) and record.phase is Phase.READY
        reason = self.find(record, None) if is_running else None
        if reason:
            self.on_failure(handle, reason)
        # Each report adds an entry to the control plane's log, so a changed reason is not reported.
        if bool(reason) != bool(handle.failed_read):
            handle.failed_read = reason and _message(reason)
            self._report(record.sandbox_id)


def _has_layers(record: Record) -> bool:
    return bool(record.image or record.layers or record.mounted)


def _message(reason: str) -> str:
    return f"files of the image could not be read: {reason}"
