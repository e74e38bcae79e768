"""The connection logs: the connections that each sandbox has made, and those that were refused.

A log has two files in the sandbox's directory. The relay counts its connections in a table
(`relay_table.py`). The agent's own file holds refused DNS names, requests to its proxy,
and the tables of earlier relays. A reader gets the sum of both.

A full log keeps its first entries, so that hostile code cannot erase what it has done.

An entry sums the connections to one name or address with the same port, protocol and result. The
log leaves out private networks, connections to ports of the sandbox, successful lookups, and DNS
queries beyond 100 in a second. If the agent is killed, the log loses the names that were refused in
the last second, or in the last minutes if it is large. A fork, and a sandbox that is created again
without its files, begin with an empty log.
"""

import asyncio
import contextlib
import logging
import re
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

from google.protobuf.message import DecodeError
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.network import reasons, relay_table
from prism_agent.network.policy import Policy
from prism_agent.turns import run_for
from prism_contract.egress import Address
from prism_contract.limits import MIB
from prism_contract.threads import run_in_thread
from prism_daemon_base.files import write_atomically
from prism_formats.checkpoints import checkpoint

logger = logging.getLogger(__name__)

#: The agent's file. It contains the id of the last merged table, and a ListConnectionsResponse.
FILE: Final = "connections"
#: Upper bound for the size of a log.
FILE_BYTES_MAX: Final = 4 * MIB
#: A log's file begins with the id of the relay's table, which has this size.
_ID_BYTES: Final = 8
#: Entries of each kind in the log of a sandbox. Allowed and refused connections are different
#: kinds, and so are DNS queries and HTTP requests: a flood of one kind does not hide the others.
_ENTRIES_MAX: Final = 500
_SEPARATELY_LIMITED_PROTOCOLS: Final = (pb.CONNECTION_PROTOCOL_DNS, pb.CONNECTION_PROTOCOL_HTTP)
#: The maximum length of a text field. A DNS name has at most 253 characters.
_TEXT_MAX: Final = 300
_TEXT_FIELDS: Final = ("name", "address", "rule", "allow_option", "detail", "url")
_NOT_PRINTABLE: Final = re.compile(r"[^ -~]")
_COUNTER_FIELDS: Final = ("count", "failed_count", "sent_bytes", "received_bytes", "cached_bytes")
_DROPPED_COUNTER_FIELDS: Final = ("allowed_count", "refused_count", "sent_bytes", "received_bytes")
#: Counters stop at this value, so that they fit into a signed 64-bit field.
_SUM_MAX: Final = 2**63 - 1
#: The latest accepted timestamp. Clients cannot display much later times.
_SECONDS_MAX: Final = 2**33
#: A changed log is saved after this time. A large log waits longer, so that a sandbox cannot make
#: the agent write more than `_SAVED_BYTES_PER_S`.
_SAVE_INTERVAL_S: Final = 1.0
#: The average rate at which one log is written, at most.
_SAVED_BYTES_PER_S: Final = 20_000


@dataclass(frozen=True, slots=True)
class DnsLog:
    """Callbacks from a sandbox's DNS server to `ConnectionLogs.record_dns_answer` and `add`."""

    answered: Callable[[str, Sequence[Address]], None] = lambda _name, _addresses: None
    add: Callable[[pb.Connection], None] = lambda _: None


class _Entries:
    """The entries of one log. A repeated connection only updates the counters of its entry."""

    def __init__(self, *parts: pb.ListConnectionsResponse) -> None:
        self.message = pb.ListConnectionsResponse()
        self._entries: dict[tuple[object, ...], pb.Connection] = {}
        self._kinds: Counter[tuple[int, int]] = Counter()
        for part in parts:
            self.add_all(part)

    def add_all(self, part: pb.ListConnectionsResponse) -> None:
        for connection in part.connections:
            checkpoint()
            self.add(connection)
        if part.dropped.ByteSize():
            _add_counters(self.message.dropped, part.dropped, _DROPPED_COUNTER_FIELDS)

    def add(self, new: pb.Connection) -> None:
        """Add an entry whose timestamps are set. If the log is full, count it as dropped."""
        for name in _TEXT_FIELDS:
            if text := getattr(new, name):
                setattr(new, name, _printable(text))
        for moment in (new.first_time, new.last_time):
            if not (0 <= moment.seconds < _SECONDS_MAX and 0 <= moment.nanos < 10**9):
                moment.Clear()
        destination = new.name or new.address, new.port, new.protocol, new.url
        key = (*destination, new.result, new.rule, new.allow_option, new.detail)
        entry = self._entries.get(key)
        is_refused = new.result == pb.CONNECTION_RESULT_REFUSED
        kind = is_refused, new.protocol if new.protocol in _SEPARATELY_LIMITED_PROTOCOLS else 0
        if entry is not None:
            _add_counters(entry, new, _COUNTER_FIELDS)
            if new.last_time.ToNanoseconds() >= entry.last_time.ToNanoseconds():
                # Update in place: protobuf does not free the memory of a replaced field.
                entry.last_time.FromNanoseconds(new.last_time.ToNanoseconds())
                if (
                    entry.address != new.address
                    and new.protocol not in _SEPARATELY_LIMITED_PROTOCOLS
                ):
                    entry.address = new.address
        elif self._kinds[kind] < _ENTRIES_MAX:
            self._kinds[kind] += 1
            entry = self._entries[key] = self.message.connections.add()
            entry.CopyFrom(new)
        else:
            dropped = pb.DroppedConnections(
                allowed_count=0 if is_refused else new.count,
                refused_count=new.count if is_refused else 0,
                sent_bytes=new.sent_bytes,
                received_bytes=new.received_bytes,
            )
            _add_counters(self.message.dropped, dropped, _DROPPED_COUNTER_FIELDS)


def _add_counters(total: object, part: object, fields: tuple[str, ...]) -> None:
    for name in fields:
        setattr(total, name, min(getattr(total, name) + max(getattr(part, name), 0), _SUM_MAX))


def _printable(text: str) -> str:
    """Return a shortened text without control characters, which is safe to print."""
    text = _NOT_PRINTABLE.sub("?", text[: _TEXT_MAX + 1])
    return text if len(text) <= _TEXT_MAX else f"{text[: _TEXT_MAX - 3]}..."


@dataclass(slots=True)
class _OpenLog:
    """The agent's part of the log of a sandbox that has a network now."""

    entries: _Entries
    #: Id of the last table that `entries` includes.
    table_id: int
    is_changed: bool = False
    #: The file is not written again before this time.
    next_save_s: float = 0.0
    #: The mappings from addresses to names that were sent to the relay.
    names: dict[Address, str] = field(default_factory=dict)
    #: The number of DNS answers written since `names` was cleared.
    answer_count: int = 0

    def encode(self) -> bytes:
        return self.table_id.to_bytes(_ID_BYTES) + self.entries.message.SerializeToString()


class ConnectionLogs:
    """The logs of all sandboxes on this node.

    Args:
        directory: Returns the directory of a sandbox.
    """

    def __init__(self, directory: Callable[[str], Path]) -> None:
        self._directory = directory
        self._open: dict[str, _OpenLog] = {}
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def _lock(self, sandbox_id: str) -> asyncio.Lock:
        """Return the lock that guards the files of a log."""
        return self._locks.setdefault(sandbox_id, asyncio.Lock())

    async def open(self, sandbox_id: str) -> None:
        """Begin or continue the log of a sandbox that gets a network.

        Raises:
            OSError: Its file cannot be read.
        """
        async with self._lock(sandbox_id):
            if sandbox_id not in self._open:
                self._open[sandbox_id] = await run_in_thread(_load, self._directory(sandbox_id))

    async def close(self, sandbox_id: str) -> None:
        """Save the log of a sandbox whose network was removed. It can still be read."""
        async with self._lock(sandbox_id):
            log = self._open.pop(sandbox_id, None)
            if log is not None:
                await self._save(sandbox_id, log)

    async def begin_table(self, sandbox_id: str, policy: Policy) -> None:
        """Merge the counts of the previous relay into the log, and reset the table for the next.

        Raises:
            OSError: The table cannot be created.
        """
        directory = self._directory(sandbox_id)
        async with self._lock(sandbox_id):
            log = self._open.get(sandbox_id)
            if log is not None and (directory / relay_table.FILE).exists():
                table_id, table = await run_in_thread(relay_table.read, directory)
                if table_id != log.table_id:
                    log.entries.add_all(table)
                    log.table_id = table_id
                    log.is_changed = True
                await self._save(sandbox_id, log)
            await run_in_thread(relay_table.reset, directory, reasons.rules_of(policy))

    async def extend_table(self, sandbox_id: str, policy: Policy) -> bool:
        """Add a policy's new rules to the table of a running relay.

        Return False if the policy changes more than that.

        Raises:
            OSError: The table cannot be written.
        """
        directory = self._directory(sandbox_id)
        rules = reasons.rules_of(policy)
        async with self._lock(sandbox_id):
            return await run_in_thread(relay_table.extend, directory, rules)

    def add(self, sandbox_id: str, connection: pb.Connection) -> None:
        """Log a connection. Does not block, and does nothing if the sandbox has ended.

        Args:
            sandbox_id: The sandbox.
            connection: Its string fields are untrusted. This call cleans them, sets the times, and
                sets a count of 0 to 1. Entries with the same strings, port, protocol and result are
                added up.
        """
        log = self._open.get(sandbox_id)
        if log is not None:
            connection.count = connection.count or 1
            connection.first_time.FromNanoseconds(time.time_ns())
            connection.last_time.CopyFrom(connection.first_time)
            log.entries.add(connection)
            log.is_changed = True

    def record_dns_answer(self, sandbox_id: str, name: str, addresses: Sequence[Address]) -> None:
        """Log later connections to these addresses under a name.

        Call this before the sandbox gets the DNS response.
        """
        log = self._open.get(sandbox_id)
        if log is None:
            return
        if log.answer_count >= relay_table.ANSWERS_MAX // 2:
            log.names = {}
            log.answer_count = 0
        if new := [each for each in addresses if log.names.get(each) != name]:
            # Without the name, the log has only the address.
            with contextlib.suppress(OSError):
                relay_table.add_answers(self._directory(sandbox_id), name, new)
                log.names.update(dict.fromkeys(new, name))
                log.answer_count += len(new)

    async def read(
        self, sandbox_id: str, only_refused: bool = False, project: str = ""
    ) -> pb.ListConnectionsResponse:
        """Return the log of a sandbox. It is empty if the sandbox has never had a network."""
        async with self._lock(sandbox_id):
            log = self._open.get(sandbox_id)
            own = None if log is None else log.encode()
            directory = self._directory(sandbox_id)
            return await run_for(project, partial(_read, directory, own, only_refused))

    async def gather(self, sandbox_id: str) -> Path | None:
        """Write the whole log of a stopped sandbox to `FILE`, and return its path.

        None means no log.

        Raises:
            OSError: The disk is full.
        """
        async with self._lock(sandbox_id):
            return await run_in_thread(_gather, self._directory(sandbox_id))

    async def run(self) -> None:
        """Save the logs that have changed, until cancelled, and then once more."""
        try:
            while True:
                await asyncio.sleep(_SAVE_INTERVAL_S)
                await self._save_all(time.monotonic())
        finally:
            await self._save_all(float("inf"))

    async def _save_all(self, now_s: float) -> None:
        for sandbox_id, log in list(self._open.items()):
            if log.is_changed and log.next_save_s <= now_s:
                async with self._lock(sandbox_id):
                    await self._save(sandbox_id, log)

    async def _save(self, sandbox_id: str, log: _OpenLog) -> None:
        """Write the agent's file if the log has changed. The lock must be held."""
        if not log.is_changed:
            return
        data = log.encode()
        path = self._directory(sandbox_id) / FILE
        log.is_changed = False
        log.next_save_s = time.monotonic() + len(data) / _SAVED_BYTES_PER_S
        try:
            await run_in_thread(partial(write_atomically, path, data, durable=False))
        except OSError as error:
            log.is_changed = True
            log.next_save_s += 10 * _SAVE_INTERVAL_S
            logger.warning(
                "cannot save the log of connections",
                extra={"sandbox": sandbox_id, "error": error.strerror},
            )


def _decode(directory: Path, data: bytes | None = None) -> tuple[int, pb.ListConnectionsResponse]:
    """Return the contents of the agent's file, or of `data`, which is newer."""
    try:
        data = (directory / FILE).read_bytes() if data is None else data
        message = pb.ListConnectionsResponse.FromString(data[_ID_BYTES:])
    except (FileNotFoundError, DecodeError):  # a crash of the machine can damage the file
        return 0, pb.ListConnectionsResponse()
    return int.from_bytes(data[:_ID_BYTES]), message


def _load(directory: Path) -> _OpenLog:
    table_id, message = _decode(directory)
    return _OpenLog(_Entries(message), table_id)


def _load_whole(directory: Path, own: bytes | None = None) -> _OpenLog:
    included_id, message = _decode(directory, own)
    table_id, table = relay_table.read(directory)
    return _OpenLog(_Entries(message, *([] if table_id == included_id else [table])), table_id)


def _gather(directory: Path) -> Path | None:
    log = _load_whole(directory)
    if not log.entries.message.ByteSize():
        return None
    write_atomically(directory / FILE, log.encode(), durable=False)
    return directory / FILE


def _read(directory: Path, own: bytes | None, only_refused: bool) -> pb.ListConnectionsResponse:
    whole = _load_whole(directory, own).entries.message
    selected = [
        each
        for each in whole.connections
        if each.result == pb.CONNECTION_RESULT_REFUSED or not only_refused
    ]
    dropped = whole.dropped
    if only_refused:
        dropped = pb.DroppedConnections(refused_count=dropped.refused_count)
    return pb.ListConnectionsResponse(
        connections=sorted(selected, key=lambda each: each.first_time.ToNanoseconds()),
        dropped=dropped if dropped.ByteSize() else None,
    )
