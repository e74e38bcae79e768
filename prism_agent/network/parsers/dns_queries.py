"""Serves the DNS port of a sandbox: turns queries into questions, and answers into responses."""

import contextlib
import importlib
import select
import socket
from typing import Annotated, Final

import dns.exception
import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rdataclass
import dns.rrset
import msgspec
from msgspec import Meta

#: Maximum size of a query: one name of at most 255 bytes, and options.
QUERY_BYTES_MAX: Final = 512
#: Enough for a ticket with a question or an answer.
MESSAGE_BYTES_MAX: Final = 4096
#: The last message of a parser that has had nothing to do.
IDLE: Final = b"idle"
#: It is sent after this time, which is longer than a lookup can take.
_IDLE_S: Final = 15.0
#: The question count in the header of a query with one question.
_ONE_QUESTION: Final = b"\0\1"


class Question(msgspec.Struct, array_like=True):
    """What a query asks for."""

    #: In lower case. Each byte that is not printable takes four characters.
    name: Annotated[str, Meta(pattern=r"\A[!-~]{1,1024}\Z")]
    #: The type of the records.
    kind: Annotated[int, Meta(ge=0, lt=1 << 16)]
    #: Whether their class is IN.
    is_internet: bool


class Answer(msgspec.Struct, array_like=True):
    """The content of a response."""

    code: int = 0
    addresses: list[str] = []
    ttl_s: int = 0


def parse_query(data: bytes) -> Question | None:
    """Return the question of a query; None if the query is malformed or too long."""
    if len(data) > QUERY_BYTES_MAX or data[4:6] != _ONE_QUESTION:
        return None
    try:
        # Parse only the question: parsing a query full of records would take milliseconds.
        query = dns.message.from_wire(data, question_only=True)
        if query.flags & dns.flags.QR or query.opcode() != dns.opcode.QUERY:
            return None
    except (dns.exception.DNSException, ValueError):
        return None
    (asked,) = query.question
    name = asked.name.to_text(omit_final_dot=True).lower()
    return Question(name, int(asked.rdtype), asked.rdclass == dns.rdataclass.IN)


def make_response(data: bytes, answer: Answer) -> bytes:
    """Return the response to a query that `parse_query` has accepted."""
    query = dns.message.from_wire(data, question_only=True)
    response = dns.message.make_response(query, recursion_available=True)
    response.set_rcode(dns.rcode.Rcode(answer.code))
    if answer.addresses:
        (asked,) = query.question
        response.answer.append(
            dns.rrset.from_text_list(asked.name, answer.ttl_s, "IN", asked.rdtype, answer.addresses)
        )
    return response.to_wire()


def import_modules() -> None:
    """Make dnspython import what it would import at its first use."""
    for kind, address in (("A", "127.0.0.1"), ("AAAA", "::1")):
        make_response(dns.message.make_query("a", kind).to_wire(), Answer(0, [address]))
    importlib.import_module("dns.update")


def serve(agent: socket.socket, port: socket.socket) -> None:
    """Serve until the port is idle. Each question has a ticket, which returns with its answer."""
    while ready := select.select([agent, port], [], [], _IDLE_S)[0]:
        if agent in ready:
            if not (message := agent.recv(MESSAGE_BYTES_MAX)):
                return
            ticket, answer = msgspec.msgpack.decode(message, type=tuple[bytes, Answer])
            data, peer = msgspec.msgpack.decode(ticket)
            with contextlib.suppress(OSError):  # the program asks again
                port.sendto(make_response(data, answer), tuple(peer))
            continue
        with contextlib.suppress(BlockingIOError):
            data, peer = port.recvfrom(QUERY_BYTES_MAX + 1)
            if question := parse_query(data):
                ticket = msgspec.msgpack.encode((data, peer))
                agent.send(msgspec.msgpack.encode((ticket, question)))
    agent.send(IDLE)
