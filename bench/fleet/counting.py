"""Counts the gRPC messages that a control node receives and sends. It runs inside `prismd`."""

from collections.abc import Callable
from functools import partial, partialmethod
from typing import Any
from unittest import mock

from grpc.aio._channel import Channel
from prometheus_client import Counter

from prism_control.metrics import ControlMetrics
from prism_daemon_base.grpc_server.call_guard import CallGuard

_MESSAGES = Counter("bench_messages", "Messages.", ("kind",), registry=None)
_BYTES = Counter("bench_bytes", "Their size.", ("kind",), registry=None)


def _convert(method: str, convert: Callable[[Any], Any] | None, given: Any) -> Any:
    """Encode or decode a message, and count it."""
    result = convert(given) if convert else given
    data, message = (result, given) if isinstance(result, bytes) else (given, result)
    if method == "Session":
        # Only assignments are encoded before they get here.
        method += "." + (message.ListFields()[0][0].name if message is not data else "assignments")
    _MESSAGES.labels(method).inc()
    _BYTES.labels(method).inc(len(data))
    return result


def _serve(guard: CallGuard, wrap: Any, callers: Any, handler: Any, path: str) -> Any:
    handler = wrap(guard, callers, handler, path)
    method = path.rpartition("/")[2]
    return handler._replace(
        request_deserializer=partial(_convert, method, handler.request_deserializer),
        response_serializer=partial(_convert, method, handler.response_serializer),
    )


def _call(
    channel: Channel,
    make: Any,
    path: str,
    request_serializer: Any = None,
    response_deserializer: Any = None,
    **options: Any,
) -> Any:
    method = path.rpartition("/")[2] + " (out)"
    both = (partial(_convert, method, it) for it in (request_serializer, response_deserializer))
    return make(channel, path, *both, **options)


def _register(metrics: ControlMetrics, create: Any) -> None:
    create(metrics)
    metrics.registry.register(_MESSAGES)
    metrics.registry.register(_BYTES)


def install() -> None:
    """Add the counters to the metrics of the control node that this process will run."""
    kinds = "unary_unary", "unary_stream", "stream_unary", "stream_stream"
    for owner, name, wrapper in (
        (CallGuard, "_wrap", _serve),
        (ControlMetrics, "__init__", _register),
        *((Channel, it, _call) for it in kinds),
    ):
        mock.patch.object(owner, name, partialmethod(wrapper, getattr(owner, name))).start()
