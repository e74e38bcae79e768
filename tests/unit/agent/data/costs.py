"""Measures what hostile input costs the agent's own process."""

import contextlib
import gc
import time
from collections.abc import Iterator


@contextlib.contextmanager
def cheap() -> Iterator[None]:
    """Check the CPU time of this thread. The limit leaves room for a slow machine."""
    gc.disable()  # a collection would visit the objects of all tests
    began_s = time.thread_time()
    try:
        yield
        used_s = time.thread_time() - began_s
    finally:
        gc.enable()
    print(f"{used_s=:.3f}")
    assert used_s < 1
