"""Returning unused memory to the kernel."""

import subprocess
import sys

_PROGRAM = """
import psutil
from prism_daemon_base import memory

memory.configure((50_000, 20, 50))
cycle = [b"x" * 65536 for _ in range(1000)]
kept = cycle[::-50]  # the heap cannot just shrink at its end
cycle.append(cycle)
del cycle
before = psutil.Process().memory_info().rss
memory.release()
print((before - psutil.Process().memory_info().rss) >> 20)
"""


def test_a_cycle_in_the_middle_of_the_heap_is_returned_to_the_kernel() -> None:
    assert int(subprocess.check_output([sys.executable, "-c", _PROGRAM])) > 40
