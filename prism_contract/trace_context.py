"""Propagates the current trace to other processes, in the W3C Trace Context format.

See https://www.w3.org/TR/trace-context/. OpenTelemetry keeps the current span in a context
variable, so tasks inherit it.
"""

import os
import re
import sys
from typing import Final

#: Metadata key, HTTP header and, in capitals, environment variable of the current span.
TRACEPARENT: Final = "traceparent"
#: Version 00 of the format.
VALID: Final = re.compile(r"00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})")


def current() -> str:
    """Return the current span as a `traceparent` value; empty if there is none.

    In a program that uses OpenTelemetry itself, this can be a span of that program.
    """
    # Do not import OpenTelemetry in programs that do not use it, because the import takes time.
    if "opentelemetry.trace" not in sys.modules:
        return ""
    from opentelemetry import trace

    span = trace.get_current_span().get_span_context()
    if not span.is_valid:
        return ""
    return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"


def metadata() -> tuple[tuple[str, str], ...]:
    """Return the metadata with which a call continues the current trace.

    Without a current span, the trace comes from the variable TRACEPARENT, which CI systems set.
    """
    span = current() or os.environ.get(TRACEPARENT.upper(), "")
    return ((TRACEPARENT, span),) if VALID.fullmatch(span) else ()
