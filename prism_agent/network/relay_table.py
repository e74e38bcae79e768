"""The file in which the relay of a sandbox counts connections (`relay/table.h`). Blocking.

The relay writes to a memory mapping of the file. So counting a connection needs no system call and
no work of the agent, and continues while no agent runs. The relay parses untrusted packets, so
nothing that it can write is trusted. The rules that were in effect are in a second file, which the
relay cannot reach.
"""

import os
import socket
import struct
import time
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import msgspec
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.network.reasons import Reasons, Rule, Verdict, added_rules
from prism_contract.egress import RULES_MAX, Address
from prism_formats.checkpoints import checkpoint

#: Name of the file in a sandbox's directory.
FILE: Final = "relay-table"
#: The file with `_OWN`, which the connector reads, and then the rules.
RULES_FILE: Final = "relay-rules"
#: Number of answers, number of destinations, id of the table.
_HEADER: Final = struct.Struct("=IIQ")
_COUNT: Final = struct.Struct("=I")
_DESTINATION: Final = struct.Struct("=4Q2q16sH3B255s4x")
_ANSWER: Final = struct.Struct("=16sB255s")
#: Destinations that the table has room for: twice DESTINATIONS_MAX of `relay/table.h`.
_DESTINATIONS_MAX: Final = 1000
#: Addresses in the ring of DNS answers, as in `relay/table.h`. A new one replaces the oldest.
ANSWERS_MAX: Final = 512
#: Where the parts of the file begin. Two sums of dropped connections follow the header.
_DESTINATIONS_AT: Final = _HEADER.size + 2 * _DESTINATION.size
_ANSWERS_AT: Final = _DESTINATIONS_AT + _DESTINATIONS_MAX * _DESTINATION.size
_TABLE_BYTES: Final = _ANSWERS_AT + ANSWERS_MAX * _ANSWER.size
#: The addresses that the sandbox may reach even if they belong to the node, and their number.
#: The IPv4 address of a model is followed by its port, which is then the only one.
_OWN: Final = struct.Struct(f"={16 * RULES_MAX}sQ")
#: Counters are clamped to this value. No real counter is larger, and sums of clamped values still
#: fit into the messages.
_NUMBER_MAX: Final = 2**62 - 1
_PROTOCOLS: Final[dict[int, pb.ConnectionProtocol.ValueType]] = {
    socket.IPPROTO_TCP: pb.CONNECTION_PROTOCOL_TCP,
    socket.IPPROTO_UDP: pb.CONNECTION_PROTOCOL_UDP,
    socket.IPPROTO_ICMP: pb.CONNECTION_PROTOCOL_ICMP,
    socket.IPPROTO_ICMPV6: pb.CONNECTION_PROTOCOL_ICMP,
}


def reset(directory: Path, rules: Sequence[Rule]) -> None:
    """Prepare an empty table with a new id for the next relay. The names of addresses stay.

    Raises:
        OSError: The disk is full.
    """
    file = os.open(directory / FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        # On a full disk, a write to a hole in the mapping would kill the relay.
        os.posix_fallocate(file, 0, _TABLE_BYTES)
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_RANDOM)
        start = _HEADER.pack(0, 0, int.from_bytes(os.urandom(8))).ljust(_DESTINATIONS_AT, b"\0")
        os.pwrite(file, start[_COUNT.size :], _COUNT.size)
        _write_rules(directory, rules)
    finally:
        os.close(file)


def extend(directory: Path, rules: Sequence[Rule]) -> bool:
    """Append new rules to the table of a running relay, if they only extend its rules.

    Returns:
        Whether the new rules only extend the old ones. If not, the table is unchanged.

    Raises:
        OSError: The disk is full.
    """
    try:
        earlier = _read_rules(directory)
        added = added_rules(earlier, rules)
        if added:
            now_ns = time.time_ns()
            dated = (msgspec.structs.replace(each, added_ns=now_ns) for each in added)
            _write_rules(directory, [*earlier, *dated])
        return added is not None
    except (FileNotFoundError, ValueError):
        return False


def _read_rules(directory: Path) -> list[Rule]:
    data = (directory / RULES_FILE).read_bytes()
    return msgspec.msgpack.decode(data[_OWN.size :], type=list[Rule])


def _own_entry(rule: Rule) -> bytes:
    port = rule.ports[0][0].to_bytes(2) if rule.is_proxied else b""
    return (ip_address(rule.target).packed + port).ljust(16, b"\0")


def _write_rules(directory: Path, rules: Sequence[Rule]) -> None:
    single = [rule for rule in rules if not rule.is_name and "/" not in rule.target]
    own = [_own_entry(rule) for rule in single[:RULES_MAX]]  # the control plane refuses more
    data = _OWN.pack(b"".join(own), len(own)) + msgspec.msgpack.encode(rules)
    # In place, because the connector has the file open.
    file = os.open(directory / RULES_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.ftruncate(file, max(os.write(file, data), _OWN.size))
    finally:
        os.close(file)


def add_answers(directory: Path, name: str, addresses: Sequence[Address]) -> None:
    """Tell the relay the DNS name of some addresses. It keeps the last `ANSWERS_MAX` addresses.

    Raises:
        OSError: The sandbox has no table.
    """
    file = os.open(directory / FILE, os.O_RDWR | os.O_CLOEXEC)
    try:
        (count,) = _COUNT.unpack(os.pread(file, _COUNT.size, 0))
        for address in addresses:
            answer = _ANSWER.pack(address.packed, address.version == 6, name.encode())
            os.pwrite(file, answer, _ANSWERS_AT + count % ANSWERS_MAX * _ANSWER.size)
            count = (count + 1) % 2**32
        os.pwrite(file, _COUNT.pack(count), 0)
    finally:
        os.close(file)


def read(directory: Path) -> tuple[int, pb.ListConnectionsResponse]:
    """Return the id of a sandbox's table and its contents; 0 and nothing if it has none."""
    response = pb.ListConnectionsResponse()
    try:
        with (directory / FILE).open("rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
            _, count, table_id = _HEADER.unpack(file.read(_HEADER.size))
            data = file.read((2 + min(count, _DESTINATIONS_MAX)) * _DESTINATION.size)
        allowed, refused, *destinations = _DESTINATION.iter_unpack(data)
        reasons = Reasons(_read_rules(directory))
    except (FileNotFoundError, struct.error, ValueError):  # also: damaged by a crash of the machine
        return 0, response
    response.dropped.allowed_count = _number(allowed[0])
    response.dropped.refused_count = _number(refused[0])
    response.dropped.sent_bytes, response.dropped.received_bytes = map(_number, allowed[2:4])
    for *numbers, packed, port, protocol, is_ipv6, verdict, name in destinations:
        checkpoint()
        count, failed_count, sent_bytes, received_bytes, first_ns, last_ns = map(_number, numbers)
        if not count or protocol not in _PROTOCOLS or verdict > max(Verdict):
            continue
        address = ip_address(packed if is_ipv6 else packed[:4])
        connection = response.connections.add(
            name=name.partition(b"\0")[0].decode("ascii", "replace"),
            address=str(address),
            port=port,
            protocol=_PROTOCOLS[protocol],
            count=count,
            failed_count=failed_count,
            sent_bytes=sent_bytes,
            received_bytes=received_bytes,
        )
        connection.first_time.FromNanoseconds(first_ns)
        connection.last_time.FromNanoseconds(last_ns)
        reasons.explain(connection, address, Verdict(verdict))
    return table_id, response


def _number(value: int) -> int:
    return min(max(value, 0), _NUMBER_MAX)
