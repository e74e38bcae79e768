"""Crashes in native code."""

import subprocess
import sys

_FIRST_USES = """
import dataclasses, sys, typing
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
import msgspec

def decode(kind, value):
    barrier.wait()
    msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=kind)

sys.setswitchinterval(1e-6)
barrier = Barrier(4)
with ThreadPoolExecutor(4) as pool:
    for define in (msgspec.defstruct, typing.NamedTuple, dataclasses.make_dataclass) * 100:
        inner = define("Inner", [("a", list[int]), ("b", int)])
        outer = msgspec.defstruct("Outer", [("x", list[inner]), ("y", int)])
        value = outer([inner([], 1)], 1)
        kinds = outer, outer, list[outer], inner
        list(pool.map(decode, kinds, (value, value, [value], value.x[0])))
"""


def test_threads_can_decode_a_type_for_the_first_time_at_once() -> None:
    """Before msgspec 0.23, one of them could use a decoder that another was still building."""
    subprocess.run([sys.executable, "-c", _FIRST_USES], check=True)


def test_a_crash_prints_the_stacks_of_a_daemon() -> None:
    program = (
        "import os, resource; from prism_daemon_base import log; "
        "resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); "
        "log.configure('info', 'console', None); os.abort()"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert b"most recent call first" in ended.stderr
