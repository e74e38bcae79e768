"""Traces of requests with OpenTelemetry. Tracing is off unless `configure` is called.

Each process adds spans to the trace of a request, and propagates the trace with its own calls
(`prism_contract/trace_context.py`).
"""

import atexit
import re
import sys
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Final

from cachetools import FIFOCache

from prism_contract.errors import StartupError
from prism_contract.numerals import parse_integer
from prism_contract.trace_context import VALID, current

if TYPE_CHECKING:
    from opentelemetry.sdk.trace.export import BatchSpanProcessor
    from opentelemetry.trace import Span, Tracer

#: Maximum number of sandboxes for which `remember` stores a parent span.
_PARENT_SPANS_MAX: Final = 10_000
_NO_SPAN: Final = nullcontext()

_tracer: "Tracer | None" = None
#: The service name of this program, and the processor that exports its spans.
_exporter: "tuple[str, BatchSpanProcessor] | None" = None
#: Sandbox id → span from which it was created.
_parent_spans: FIFOCache[str, str] = FIFOCache(_PARENT_SPANS_MAX)


def configure(endpoint: str, service: str) -> None:
    """Send traces to a collector from now on. Call this after the process has finished forking.

    The variables OTEL_… of OpenTelemetry work too, such as OTEL_TRACES_SAMPLER.

    Args:
        endpoint: URL of a collector that takes OTLP over HTTP; empty means no traces.
        service: Name of the program.

    Raises:
        StartupError: The URL is invalid, or OpenTelemetry is not installed.
    """
    global _exporter
    if not endpoint:
        return
    if not re.fullmatch(r"https?://[^\s/]+(/\S*)?", endpoint):
        raise StartupError(f"--traces: {endpoint} is not a URL, such as http://collector:4318")
    try:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.trace.export import BatchSpanProcessor
    except ImportError:
        raise StartupError(
            f"--traces: OpenTelemetry is not installed: pip --python {sys.executable} install "
            "opentelemetry-sdk opentelemetry-exporter-otlp-proto-http"
        ) from None
    processor = BatchSpanProcessor(OTLPSpanExporter(f"{endpoint.rstrip('/')}/v1/traces"))
    atexit.register(processor.shutdown)
    _exporter = service, processor
    name_instance("")


def name_instance(instance: str) -> None:
    """Set the instance name of this process (`service.instance.id`) for all later spans."""
    global _tracer
    if _exporter is None:
        return
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import TracerProvider

    service, processor = _exporter
    attributes = {"service.name": service}
    if instance:
        attributes["service.instance.id"] = instance
    provider = TracerProvider(resource=Resource.create(attributes), shutdown_on_exit=False)
    provider.add_span_processor(processor)
    _tracer = provider.get_tracer("prism")


def is_enabled() -> bool:
    """Return whether this process sends traces."""
    return _tracer is not None


class CallSpan:
    """The span of a call that this process serves. It is the current one until the call has ended.

    Args:
        span: The span.
    """

    def __init__(self, span: "Span") -> None:
        from opentelemetry import context, trace

        self._span = span
        # The context belongs to this call, so the previous span need not be restored.
        context.attach(trace.set_span_in_context(span))

    def end(self, code: str) -> None:
        """End the span with the status of the call, such as OK or NOT_FOUND."""
        from opentelemetry.trace import StatusCode

        self._span.set_attribute("rpc.response.status_code", code)
        if code != "OK":
            self._span.set_status(StatusCode.ERROR, code)
        self._span.end()


def begin_call(name: str, parent: str, *, may_begin: bool = True) -> CallSpan | None:
    """Begin the span of a call that this process serves; return None if the call is not traced.

    Args:
        name: Name of the operation. It must not contain ids or names that users chose.
        parent: The caller's span; empty if it has sent none.
        may_begin: Whether the call may begin a trace of its own.
    """
    if _tracer is None or not (parent or may_begin):
        return None
    from opentelemetry.trace import SpanKind

    return CallSpan(_tracer.start_span(name, _context_of(parent), kind=SpanKind.SERVER))


def span(name: str) -> AbstractContextManager[object]:
    """Return a context manager that records a child span of the current span, if there is one."""
    if _tracer is None or not current():
        return _NO_SPAN
    return _tracer.start_as_current_span(name)


def sandbox_span(name: str, sandbox_id: str) -> AbstractContextManager[object]:
    """Return a context manager that records a child of the span stored by `remember`, if any."""
    if _tracer is None or not (parent := _parent_spans.get(sandbox_id)):
        return _NO_SPAN
    attributes = {"prism.sandbox": sandbox_id}
    return _tracer.start_as_current_span(name, _context_of(parent), attributes=attributes)


def _context_of(parent: str) -> Any:
    """Return the context of a span of another process; None if it is not valid."""
    match = VALID.fullmatch(parent)
    if match is None:
        return None
    from opentelemetry import trace

    trace_id, span_id, flags = (parse_integer(part, base=16) for part in match.groups())
    remote = trace.SpanContext(trace_id, span_id, True, trace.TraceFlags(flags))
    return trace.set_span_in_context(trace.NonRecordingSpan(remote))


def remember(sandbox_id: str, parent: str = "") -> None:
    """Store the span in which a sandbox is created: `parent`, or else the current span."""
    if _tracer is not None and (parent := parent or current()):
        _parent_spans[sandbox_id] = parent


def forget(sandbox_id: str) -> str:
    """Remove and return the span that `remember` stored for a sandbox; empty if there is none."""
    return "" if _tracer is None else _parent_spans.pop(sandbox_id, "")
