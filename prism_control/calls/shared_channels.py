"""Limits the calls that a control node forwards to a region, or to an agent.

The calls of all projects to one server share a connection. When HTTP/2 has no free stream on it,
further calls wait without an error. So each project gets only a part of the streams.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final
from weakref import WeakKeyDictionary

import grpc.aio
from google.protobuf.message import Message

from prism_contract import limits
from prism_daemon_base import caller
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
from prism_daemon_base.limit_use import LimitUse, fullest

#: Limit for forwarded calls on one connection: 80% of its streams. The other 20% are for
#: the control node's own calls, such as the one that learns of revoked tokens.
_CALLS_MAX: Final = limits.CALLS_PER_CLIENT_MAX * 8 // 5
#: Half of the total limit, so that a slow server leaves room for the calls to other servers.
_BYTES_MAX: Final = limits.CALL_BYTES_MAX // 2

_limiters: Final[WeakKeyDictionary[grpc.aio.Channel, CallLimiter]] = WeakKeyDictionary()


def start_call(channel: grpc.aio.Channel, request: object, start: Callable[[], Any]) -> Any:
    """Start a call on behalf of the current caller, and count it until it has ended.

    Args:
        channel: The channel that the call uses.
        request: Its message, or an iterator of its messages.
        start: Starts the call, and returns it.

    Raises:
        TooManyCallsError: The caller's project has too many calls on this channel.
    """
    limiter = _limiters.get(channel)
    if limiter is None:
        limiter = _limiters[channel] = CallLimiter(calls_max=_CALLS_MAX, bytes_max=_BYTES_MAX)
    size = request.ByteSize() if isinstance(request, Message) else 0
    use = caller.client.get(), size, caller.identity.get().project
    limiter.acquire(*use)
    try:
        call = start()
    except BaseException:
        limiter.release(*use)
        raise
    # If the connection breaks while requests are sent, gRPC reports the end of the call twice.
    counted = ExitStack()
    counted.callback(limiter.release, *use)
    call.add_done_callback(lambda _: counted.close())
    return call


def limit_use() -> LimitUse:
    """Return the use of the fullest channel."""
    uses = [it.limit_use("forwarded_calls") for it in _limiters.values()]
    return fullest(uses or [LimitUse("forwarded_calls", 0, _CALLS_MAX)])
