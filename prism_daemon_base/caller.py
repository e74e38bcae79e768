"""The caller of the current call: its connection, and its identity with its role.

A client is one connection. Queues are fair between clients, and limits apply per client. A caller
that claims to be another client gains no more than it would by opening another connection.

An identity is a token or a daemon. It determines the permissions of a call.
"""

import enum
import random
import re
import time
from collections.abc import Collection, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import quote, unquote

import grpc
import grpc.aio

from prism_contract import trace_context
from prism_contract.causes import KNOWN_RECOVERIES, RETRY_AGE
from prism_contract.direct import GRANT
from prism_contract.errors import PermissionDeniedError
from prism_contract.numerals import parse_integer
from prism_contract.rpc.tls import PeerRole

#: Metadata key of a forwarded call. Its value is the client that made the original call.
ORIGIN: Final = "prism-origin"
#: Metadata key of the project to which a call applies. If it is missing, the call applies to the
#: default project.
PROJECT: Final = "prism-project"
#: Metadata key of the id of a request. All processes that serve the request write it in their logs.
REQUEST_ID: Final = "x-request-id"
#: Metadata key of the address of an HTTP client, as the gateway has seen it.
FORWARDED_FOR: Final = "x-forwarded-for"
#: Metadata key of a control node's call to an agent. Its value is the name of the identity that
#: makes the original call, percent-encoded, because gRPC refuses values that are not ASCII.
_CALLER_NAME: Final = "prism-caller"
#: A longer value in the metadata of a call is truncated.
_LENGTH_MAX: Final = 128
#: Clients may send the ids of other systems, such as UUIDs and trace ids. The characters are
#: restricted, because the ids are written to logs and headers.
_VALID_REQUEST_ID: Final = re.compile(r"[A-Za-z0-9._:/+=@-]{1,100}")
_VALID_COUNT: Final = re.compile(r"[0-9]{0,9}")
#: A number of recoveries, and perhaps a durable step.
_VALID_EPOCH: Final = re.compile(r"([0-9]{1,9}(\.[0-9]{1,18})?)?")

#: The value of `FORWARDED_FOR`: IP addresses, separated by commas.
VALID_ADDRESSES: Final = re.compile(r"[0-9A-Za-z:., _-]{1,100}")

#: Key of gRPC's authentication context for the names that the peer's certificate is valid for.
_NAMES: Final = "x509_subject_alternative_name"
#: Certificates that the cluster issues are also valid for ID.admission.prism. The cluster uses this
#: admission id to refuse the certificate of a removed node.
ADMISSION_DOMAIN: Final = "admission.prism"


class Role(enum.IntEnum):
    """The permissions of an identity. Each role includes the permissions of the lower roles."""

    #: May see everything in a project, including the output of programs, but may not read files or
    #: the values of environment variables.
    VIEWER = 1
    #: Use sandboxes: create them, run code in them, delete them.
    USER = 2
    #: Manage a project, with its tokens.
    ADMIN = 3
    #: Manage the cluster and all its projects.
    OPERATOR = 4


@dataclass(frozen=True, slots=True)
class Caller:
    """The identity that makes a call.

    Attributes:
        name: Display name of the token or the daemon; empty if the cluster needs no tokens.
        role: The caller's permissions in `project`. An OPERATOR may do everything.
        project: Name of the project to which the call applies; empty means the default project.
        only_port: The only sandbox id and port that the call may reach; None if there is no such
            restriction.
        token_id: Id of the token; empty if the call is made without one.
        credential: Names the token to nodes; see `tokens.credential`.
        expire_s: When the ticket expires, in seconds since 1970; 0 without a ticket.
    """

    name: str = ""
    role: Role = Role.OPERATOR
    project: str = ""
    only_port: tuple[str, int] | None = None
    token_id: str = ""
    credential: str = ""
    expire_s: int = 0

    def check_port(self, sandbox_id: str, port: int) -> None:
        """Check that the call may reach a port of a sandbox of its project.

        Raises:
            PermissionDeniedError: The call is made with a ticket for another port.
        """
        if self.only_port not in (None, (sandbox_id, port)):
            raise PermissionDeniedError("the ticket is for another port")


#: The identity of an unauthenticated client, in a call that needs no authentication.
ANONYMOUS: Final = Caller("(anybody)", Role.VIEWER)

#: The client of the call that is being served; empty for work that no client asked for.
client: ContextVar[str] = ContextVar("client", default="")
#: The identity that makes the call that is being served. Work that no client asked for has the role
#: of an operator.
identity: ContextVar[Caller] = ContextVar("identity", default=Caller())  # noqa: B039 - immutable
#: The metadata of the call that is being served. It is cached here, because
#: `ServicerContext.invocation_metadata` converts all metadata each time, which takes longer than
#: all other checks of a caller.
metadata: ContextVar[Sequence[tuple[str, Any]]] = ContextVar("metadata", default=())
#: The id of the request that is being served; empty for work that no client asked for.
request_id: ContextVar[str] = ContextVar("request_id", default="")
#: If the call that is being served is a retry: the monotonic time of its first attempt.
first_attempt_s: ContextVar[float | None] = ContextVar("first_attempt_s", default=None)


def accept_request_id(text: str) -> str:
    """Return the request id that a client has sent, or a new one if it is empty or invalid."""
    return text if text and _VALID_REQUEST_ID.fullmatch(text) else f"{random.getrandbits(64):016x}"


def accept_known_recoveries(text: str) -> str:
    """Return the number of recoveries that a client has sent; empty if it has sent none.

    An invalid number counts as 0, so that it cannot hide a recovery.
    """
    return text if _VALID_EPOCH.fullmatch(text) else "0"


def known_recoveries() -> str:
    """Return the sandbox's recovery count that the client sent; empty if it sent none."""
    return accept_known_recoveries(metadata_text(metadata.get(), KNOWN_RECOVERIES))


def accept_retry_age(text: str) -> float | None:
    """Return `first_attempt_s` for the age that a client has sent. An invalid age is very old."""
    if not text:
        return None
    age_ms = parse_integer(text) if _VALID_COUNT.fullmatch(text) else 10**9
    return time.monotonic() - age_ms / 1000


def note_failed_attempt(began_s: float) -> None:
    """Make the current call a retry of an attempt that began at a monotonic time."""
    if first_attempt_s.get() is None:
        first_attempt_s.set(began_s)


def retry_age_ms() -> int | None:
    """Return the time since the first attempt of the current call; None unless it is a retry."""
    began_s = first_attempt_s.get()
    return None if began_s is None else int(1000 * (time.monotonic() - began_s))


def is_after_first_attempt(time_s: float) -> bool:
    """Return whether the current call is a retry that was first sent before a monotonic time."""
    began_s = first_attempt_s.get()
    return began_s is not None and began_s < time_s


def retry_metadata() -> tuple[tuple[str, str], ...]:
    """Return the metadata that passes `retry_age_ms` on."""
    age_ms = retry_age_ms()
    return () if age_ms is None else ((RETRY_AGE, str(age_ms)),)


def is_direct() -> bool:
    """Return whether a client makes the current call to a node itself, with a grant."""
    return bool(metadata_text(metadata.get(), GRANT))


def agent_metadata() -> tuple[tuple[str, str], ...]:
    """Return the metadata with which a control node forwards the current call to an agent."""
    current = identity.get()
    pairs = (
        (ORIGIN, client.get()),
        (REQUEST_ID, request_id.get()),
        (_CALLER_NAME, quote(current.name[:_LENGTH_MAX], safe=" ()+/:@", errors="replace")),
        (PROJECT, current.project),
        (FORWARDED_FOR, forwarded_for_addresses()),
        (KNOWN_RECOVERIES, known_recoveries()),
        *retry_metadata(),
    )
    return (*(pair for pair in pairs if pair[1]), *trace_context.metadata())


def forwarded_name() -> str:
    """Return the name of the identity for which a control node makes the current call, if any."""
    encoded = next((value for key, value in metadata.get() if key == _CALLER_NAME), "")
    return unquote(encoded)[:_LENGTH_MAX]


def forwarded_for_addresses() -> str:
    """Return the unverified addresses of the HTTP client and its proxies; empty if unknown."""
    text = metadata_text(metadata.get(), FORWARDED_FOR)
    return text if VALID_ADDRESSES.fullmatch(text) else ""


def parent_span() -> str:
    """Return the span from which the current call was made; empty if the caller has sent none."""
    return metadata_text(metadata.get(), trace_context.TRACEPARENT)


def forwarded_client(pairs: Iterable[tuple[str, Any]] | None) -> str:
    """Return the client that made the original call; empty if the call was not forwarded."""
    return metadata_text(pairs, ORIGIN)


def metadata_text(pairs: Iterable[tuple[str, Any]] | None, wanted: str) -> str:
    """Return a metadata value, truncated to `_LENGTH_MAX`; empty if the key is missing."""
    for key, value in pairs or ():
        if key == wanted and isinstance(value, str):
            return value[:_LENGTH_MAX]
    return ""


def is_local_socket(context: grpc.aio.ServicerContext[Any, Any]) -> bool:
    """Return whether a call came through a Unix socket of this process."""
    return str(context.peer()).startswith("unix:")


def proves_role(context: grpc.aio.ServicerContext[Any, Any], *roles: PeerRole) -> bool:
    """Return whether the caller's certificate proves one of the roles.

    Without TLS, this is true only for calls that a follower has forwarded through the Raft port.
    """
    names = context.auth_context().get(_NAMES, ())
    return any(role.certified_name.encode() in names for role in roles)


def require_role(context: grpc.aio.ServicerContext[Any, Any], roles: Collection[PeerRole]) -> None:
    """Check that the caller's certificate proves one of these roles.

    Raises:
        PermissionDeniedError: The certificate proves none of the roles.
    """
    if is_local_socket(context):
        return  # only root and the user of this process can open the socket
    if not proves_role(context, *roles):
        wanted = " or ".join(sorted(role.certified_name for role in roles))
        raise PermissionDeniedError(f"this call needs a certificate of this cluster for {wanted}")


def certified_nodes(context: grpc.aio.ServicerContext[Any, Any]) -> list[str]:
    """Return the names of the node for which the caller's certificate is valid."""
    return _names_below(context, PeerRole.AGENT.certified_name)


def certified_admission(context: grpc.aio.ServicerContext[Any, Any]) -> str:
    """Return the admission id in the caller's certificate; empty for operator-issued ones."""
    return next(iter(_names_below(context, ADMISSION_DOMAIN)), "")


def _names_below(context: grpc.aio.ServicerContext[Any, Any], domain: str) -> list[str]:
    suffix = f".{domain}"
    # DNS names are equal regardless of case and of a final dot.
    certified = (
        each.decode().lower().rstrip(".") for each in context.auth_context().get(_NAMES, ())
    )
    return [each.removesuffix(suffix) for each in certified if each.endswith(suffix)]


def require_node(context: grpc.aio.ServicerContext[Any, Any], name: str) -> bool:
    """Check that the caller's certificate does not belong to another node.

    Returns:
        True if the certificate is valid for this node only, False if it names no node.

    Raises:
        PermissionDeniedError: The certificate belongs to another node.
    """
    nodes = certified_nodes(context)
    if nodes and name not in nodes:
        raise PermissionDeniedError(
            f"this node's certificate is for node {' or '.join(nodes)}, not for {name}; to rename "
            "a node, make a certificate for both names: prismctl cert issue agent/OLD/NEW"
        )
    return bool(nodes)
