"""Fails an input whose CPU time or memory is out of proportion to its size.

Most inputs have at most 8 KiB. A cost that shows only with larger inputs needs a test of its own.
"""

import contextlib
import resource
import signal
import time
import tracemalloc
from collections.abc import Callable

Target = Callable[[bytes], None]

#: Most inputs take a millisecond. The limit leaves room for instrumented code.
_BASE_S = 1.0
_S_PER_BYTE = 20e-6
#: An import or a garbage collection can make one run slow, but not all of these.
_ATTEMPTS = 3
#: The time of the loop in `_slowdown` on a machine for which these limits are right.
_REFERENCE_S = 0.015
#: Room for buffers of a fixed size.
_BASE_BYTES = 64 << 20
#: gzip can make about 1,000 bytes of one, and the result may be copied.
_BYTES_PER_BYTE = 4096


class _Interrupt(KeyboardInterrupt):
    """Ends a slow run. Neither `except Exception` nor asyncio's tasks catch this class."""


def check_cost(run: Target, data: bytes) -> float:
    """Run an input, and return the fraction of its time limit that it has used."""
    limit_s = _BASE_S + _S_PER_BYTE * len(data)
    peak_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    used_s = check_time(run, data, limit_s)
    # Tracing is slow, so it is only for inputs that raise the peak of the process by a MiB.
    if resource.getrusage(resource.RUSAGE_SELF).ru_maxrss > peak_kib + 1024:
        check_memory(run, data, _BASE_BYTES + _BYTES_PER_BYTE * len(data))
    return used_s / limit_s


def check_time(run: Target, data: bytes, limit_s: float) -> float:
    """Return the CPU time of an input. Waiting for a busy machine does not count."""
    interrupt = _Interrupt()

    def stop(*_: object) -> None:
        raise interrupt.with_traceback(None)

    previous = signal.signal(signal.SIGPROF, stop)
    try:
        for attempt in range(_ATTEMPTS):
            allowed_s = limit_s * _slowdown() if attempt else limit_s
            start_s = time.thread_time()
            with contextlib.suppress(_Interrupt):
                signal.setitimer(signal.ITIMER_PROF, allowed_s, allowed_s)
                try:
                    run(data)
                finally:
                    signal.setitimer(signal.ITIMER_PROF, 0)
                return time.thread_time() - start_s
    finally:
        signal.signal(signal.SIGPROF, previous)
    raise AssertionError(f"{len(data)} bytes take over {limit_s:.2f} s of CPU time") from interrupt


def _slowdown() -> float:
    """Return how many times slower than the reference this machine is now; at least 1."""
    start_s = time.thread_time()
    sum(range(1_000_000))
    return max(1.0, (time.thread_time() - start_s) / _REFERENCE_S)


def check_memory(run: Target, data: bytes, limit_bytes: int) -> None:
    """Check the peak of the memory that Python allocates for an input."""
    tracemalloc.start()
    try:
        run(data)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes <= limit_bytes, f"{len(data)} bytes take {peak_bytes} bytes of memory"
