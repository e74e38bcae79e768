"""The table of a sandbox's execs. It also deletes the output and records of old execs."""

import contextlib
import logging
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.guest.supervisor import exec_records
from prism_agent.guest.supervisor.exec_records import EXECS_PER_FILE
from prism_agent.guest.supervisor.output_store import RingStore
from prism_agent.sandboxes.execs.exec import Exec, load_execs, request_digest, truncate_argv
from prism_agent.storage.file_remover import FileRemover
from prism_contract.errors import NotFoundError, RequestIdReusedError
from prism_daemon_base.files import write_atomically

logger = logging.getLogger(__name__)

#: When the output of an exec is deleted, its command is truncated to this many characters.
_ARGV_LENGTH_MAX: Final = 256


class ExecTable:
    """The execs of one sandbox, including those from before a restart of the agent.

    The cost of an exec does not depend on the number of earlier execs. An ended exec is examined
    once, or repeatedly while background processes can still write to its output.

    Invariant: each exec is in exactly one of `_open`, `_with_output` and `_without_output`.

    Args:
        ring_store: Where the sandbox's rings and records are.
    """

    def __init__(self, ring_store: RingStore) -> None:
        self._by_id: dict[str, Exec] = {}
        self._by_number: dict[int, Exec] = {}
        self._by_request: dict[str, Exec] = {}
        #: Running execs, and ended ones that `prune` has not processed yet. The key of this and the
        #: following dictionaries is the exec's number.
        self._open: dict[int, Exec] = {}
        #: Ended execs whose output is kept, in the order in which they ended.
        self._with_output: dict[int, Exec] = {}
        #: Disk space of the output of each exec in `_with_output`, and its sum.
        self._sizes: dict[int, int] = {}
        self._output_bytes = 0
        #: Execs in `_with_output` whose output may still grow.
        self._growing: dict[int, Exec] = {}
        #: Execs whose ring may still be written to, by themselves or by background processes.
        self._still_writable: dict[int, Exec] = {}
        #: Execs whose output was deleted. Their request id and exit status are still known.
        self._without_output: dict[int, Exec] = {}
        #: The number of calls in `keeping_output`, by request id.
        self._callers = Counter[str]()
        #: Execs whose record has changed, and could not be written.
        self._unsaved: list[Exec] = []
        self._ring_store = ring_store
        #: Deletes rings on the disk.
        self.removals = FileRemover()
        #: The files that still have removed records or long commands, by their first number.
        self._stale: set[int] = set()
        loaded, highest = load_execs(ring_store)
        self.next_number = highest + 1
        for exec_ in loaded:
            exec_.input.sequence = None
            self.add(exec_)

    def add(self, exec_: Exec) -> None:
        """Add a new exec."""
        record = exec_.record
        self._by_id[record.exec_id] = exec_
        self._by_number[record.number] = exec_
        self._by_request[record.request_id] = exec_
        self._open[record.number] = self._still_writable[record.number] = exec_
        self.next_number = max(self.next_number, record.number + 1)

    def rename(self, exec_id: str, new_id: str) -> None:
        """Change the id of an exec, if there is one with this id."""
        exec_ = self._by_id.get(exec_id)
        if exec_ is not None:
            exec_.record.exec_id = new_id
            # Rebuild the dictionary, so that it stays in the order in which the execs started.
            self._by_id = {each.record.exec_id: each for each in self._by_id.values()}
            self.save(exec_)

    def drop(self, exec_: Exec) -> None:
        """Remove an exec from the table and from the disk."""
        self.remove(exec_)
        self._rewrite_stale()

    def remove(self, exec_: Exec) -> None:
        """Like `drop`, but cheaper: the record stays on the disk for some time."""
        exec_.input.close()
        number = exec_.record.number
        self._by_id.pop(exec_.record.exec_id, None)
        self._by_number.pop(number, None)
        # On a full disk, the record of an exec that never ran can stay beside that of its retry.
        if self._by_request.get(exec_.record.request_id) is exec_:
            del self._by_request[exec_.record.request_id]
        self._open.pop(number, None)
        self._with_output.pop(number, None)
        self._growing.pop(number, None)
        self._still_writable.pop(number, None)
        self._without_output.pop(number, None)
        self._output_bytes -= self._sizes.pop(number, 0)
        self._stale.add(number - number % EXECS_PER_FILE)
        exec_.remove()

    def all(self) -> list[Exec]:
        """Return all execs in the order of their start."""
        return list(self._by_id.values())

    def find_number(self, number: int) -> Exec | None:
        """Return the exec with this number, or None."""
        return self._by_number.get(number)

    def find(self, exec_id: str) -> Exec | None:
        """Return the exec with this id, or None."""
        return self._by_id.get(exec_id)

    def find_request_id(self, request_id: str) -> Exec | None:
        """Return the exec that a request with this id has started, or None."""
        return self._by_request.get(request_id)

    def running(self) -> list[Exec]:
        """Return the running execs."""
        return [exec_ for exec_ in self._open.values() if exec_.running]

    def still_writable(self) -> list[Exec]:
        """Return the execs whose ring may still grow up to its full size.

        This includes deleted rings that background processes can still write to, because the
        supervisor has them open: they still use space.
        """
        for number, exec_ in list(self._still_writable.items()):
            if not exec_.running and (
                exec_.removed_by_supervisor or exec_.lost or exec_.start_errno
            ):
                del self._still_writable[number]
        return list(self._still_writable.values())

    def get(self, exec_id: str) -> Exec:
        """Return the exec with this id, or else with this request id.

        Raises:
            NotFoundError: There is no such exec in the sandbox.
        """
        exec_ = self._by_id.get(exec_id) or self._by_request.get(exec_id)
        if exec_ is None:
            raise NotFoundError(
                f"no exec {exec_id} in this sandbox", field="exec_id", metadata={"resource": "exec"}
            )
        return exec_

    def find_request(self, start: sandbox_pb2.ExecStart) -> Exec | None:
        """Return the exec that an earlier copy of this request started, or None.

        Raises:
            RequestIdReusedError: A different request with the same id started an exec.
        """
        known = self._by_request.get(start.request_id)
        if known is not None and known.record.digest != request_digest(start):
            raise RequestIdReusedError(
                "start.request_id: this id was already used in this sandbox for a different "
                "request; use a new one",
                field="start.request_id",
            )
        return known

    # ── records and old output ──

    def save(self, *changed: Exec) -> None:
        """Write changed records. Those that cannot be written are tried again by the next call."""
        unsaved = [*self._unsaved, *changed]
        self._unsaved = []
        for exec_ in unsaved:
            if self.find_number(exec_.record.number) is not exec_:
                continue
            try:
                exec_.save()
            except OSError as error:
                self._unsaved.append(exec_)
                logger.warning(
                    "cannot write the record of an exec",
                    extra={"path": str(self._ring_store.records), "error": str(error)},
                )

    @contextlib.contextmanager
    def keeping_output(self, request_id: str) -> Iterator[None]:
        """Keep `prune` from deleting the output of a request during the block."""
        self._callers[request_id] += 1
        try:
            yield
        finally:
            if others := self._callers.pop(request_id) - 1:
                self._callers[request_id] = others

    def prune(self) -> None:
        """Delete the oldest output of ended execs, and later the records, to stay within limits.

        Nothing is deleted while a changed record is not written. Until then only the ring proves
        that the exec ran, and a repeated request must not run it again.
        """
        if self._unsaved:
            self.save()
        if self._unsaved:
            return
        for number, exec_ in list(self._open.items()):
            if not exec_.running:
                self._with_output[number] = self._growing[number] = self._open.pop(number)
        for number, exec_ in list(self._growing.items()):
            self._measure(exec_)
            if exec_.removed_by_supervisor or exec_.lost:
                del self._growing[number]
        bytes_max = self._ring_store.kept_bytes_max()
        while len(self._with_output) > limits.EXECS_KEPT_MAX or self._output_bytes > bytes_max:
            oldest = self._first_unused(self._with_output)
            if oldest is None:
                break
            self._delete_output(oldest)
        while len(self._with_output) + len(self._without_output) > limits.REQUESTS_KEPT_MAX:
            oldest = self._first_unused(self._without_output)
            if oldest is None:
                break
            self.remove(oldest)
        if self._stale and self.next_number % EXECS_PER_FILE == 0:
            self._rewrite_stale()

    def _rewrite_stale(self) -> None:
        """Replace files atomically, because they must contain the request ids at any time."""
        for first in list(self._stale):
            path = Path(exec_records.path_of(self._ring_store.records, first))
            content = b"".join(
                exec_records.encode(number, msgspec.json.encode(exec_.record))
                for number in range(first, first + EXECS_PER_FILE)
                if (exec_ := self._by_number.get(number))
            )
            with contextlib.suppress(OSError):  # the disk is full; the next call tries again
                if content:
                    write_atomically(path, content, durable=False)
                else:
                    path.unlink(missing_ok=True)
                self._stale.remove(first)

    def _measure(self, exec_: Exec) -> None:
        number = exec_.record.number
        size = exec_.disk_bytes()
        self._output_bytes += size - self._sizes.get(number, 0)
        self._sizes[number] = size

    def _delete_output(self, exec_: Exec) -> None:
        number = exec_.record.number
        del self._with_output[number]
        self._growing.pop(number, None)
        size = self._sizes.pop(number, 0)
        self._output_bytes -= size
        if self._ring_store.in_memory:
            Path(exec_.ring_path).unlink(missing_ok=True)
        else:
            self.removals.add(exec_.ring_path, size)
        # Repetitions of the request are still recognised by their digest.
        if (argv := truncate_argv(exec_.record.argv, _ARGV_LENGTH_MAX)) != exec_.record.argv:
            exec_.record.argv = argv
            self._stale.add(number - number % EXECS_PER_FILE)
        self._without_output[number] = exec_

    def _first_unused(self, execs: dict[int, Exec]) -> Exec | None:
        """Return the first exec that no client follows or waits for, or None."""
        unread = (exec_ for exec_ in execs.values() if not exec_.readers)
        return next((it for it in unread if it.record.request_id not in self._callers), None)
