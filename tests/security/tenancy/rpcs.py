"""Calls all methods of a server, found by reflection, with the names and ids of a team."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from threading import Timer
from typing import Any, Final

import grpc
from google.protobuf import text_format
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from prism_contract.rpc.status import from_rpc_error
from prism_control.api.access.rules import ROLES
from prism_control.calls.agent_calls import method_kind
from prism_daemon_base.caller import Role
from tests.rigs.tokens import described_methods
from tests.security.tenancy.answers import Answer, Attempt
from tests.security.tenancy.requests import is_making, requests
from tests.security.tenancy.teams import MISSING, TIMEOUT_S, Names

#: How long to read a stream after its first response, because it may have no end.
_STREAM_S: Final = 0.3
#: How long to wait for the first response of a stream.
_SILENT_S: Final = 20.0
_CUT_OFF: Final = (grpc.StatusCode.CANCELLED, grpc.StatusCode.DEADLINE_EXCEEDED)
#: Calls at the same time.
_CALLS: Final = 8


def _needs(method: MethodDescriptor) -> Role:
    path = f"/{method.containing_service.full_name}/{method.name}"
    return ROLES.get(path, Role.OPERATOR)


def send(
    channel: grpc.Channel, method: MethodDescriptor, request: Message, metadata: Any
) -> Answer:
    """Make a call, and return its responses or its error."""
    path = f"/{method.containing_service.full_name}/{method.name}"
    call = getattr(channel, method_kind(path))(
        path, lambda each: each.SerializeToString(), GetMessageClass(method.output_type).FromString
    )
    given = iter([request]) if method.client_streaming else request
    parts: list[Message] = []
    try:
        if method.server_streaming:
            answer = call(given, timeout=_SILENT_S, metadata=metadata)
            for part in answer:
                if not parts:
                    Timer(_STREAM_S, answer.cancel).start()
                parts.append(part)
        else:
            parts.append(call(given, timeout=TIMEOUT_S, metadata=metadata))
    except grpc.RpcError as error:
        if not method.server_streaming or error.code() not in _CUT_OFF:
            status = from_rpc_error(error).status
            return Answer(error.code().name, text_format.MessageToString(status))
    return Answer("OK", "\n".join(text_format.MessageToString(part) for part in parts))


def attack(
    endpoint: str,
    channel: grpc.Channel,
    metadata: Sequence[tuple[str, str]],
    names: Names,
    own: str,
    role: Role = Role.USER,
    requests_max: int | None = None,
    service: str = "",
) -> list[Attempt]:
    """Call all methods of a server with names of another team, and with names of nothing.

    Args:
        endpoint: What to write into the report.
        channel: A channel to the server.
        metadata: The metadata of each call.
        names: The names of the other team.
        own: The id of a sandbox that the caller may use.
        role: With a higher role than a user, call only the methods that need it.
        requests_max: Number of requests for each method. Without it, all are sent.
        service: Call only the methods of this service.
    """

    def compare(method: MethodDescriptor) -> list[Attempt]:
        name = f"{method.containing_service.full_name}/{method.name}"
        return [
            Attempt(
                endpoint,
                name,
                text_format.MessageToString(known),
                *(send(channel, method, request, metadata) for request in (known, missing)),
            )
            for known, missing in zip(
                requests(method, names, own, requests_max),
                requests(method, MISSING, own, requests_max),
                strict=True,
            )
        ]

    with ThreadPoolExecutor(_CALLS) as pool:
        found = [
            each for each in described_methods(channel) if role is Role.USER or _needs(each) >= role
        ]
        found = [each for each in found if service in ("", each.containing_service.name)]
        making = sorted(filter(is_making, found), key=is_making)
        others = [method for method in found if not is_making(method)]
        # Several calls use the same request id, so the order of the others matters.
        streams = [method for method in others if method.server_streaming]
        single = [method for method in others if not method.server_streaming]
        answered = [*pool.map(compare, streams), *map(compare, single), *map(compare, making)]
    return [attempt for attempts in answered for attempt in attempts]
