"""Costly requests, and a check that a gateway stays responsive during them."""

import contextlib
import threading
from collections.abc import Iterator

import psutil

from prism_contract.limits import MIB
from tests.rigs.gateway import GatewayClient


@contextlib.contextmanager
def watched(gateway: GatewayClient, memory_mib: float = 100) -> Iterator[None]:
    """Check that /healthz waits for under a second of CPU time, and that little memory is used."""
    process = psutil.Process(gateway.pid)
    seen = {"slowest_s": 0.0, "memory_mib": 0.0}
    before = process.memory_info().rss
    has_ended = threading.Event()

    def watch() -> None:
        while not has_ended.wait(0.02):
            begin_s = sum(process.cpu_times()[:2])
            assert gateway.request("GET", "/healthz").status == 200
            seen["slowest_s"] = max(seen["slowest_s"], sum(process.cpu_times()[:2]) - begin_s)
            grown = (process.memory_info().rss - before) / MIB
            seen["memory_mib"] = max(seen["memory_mib"], grown)

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
    assert seen["slowest_s"] < 1
    assert seen["memory_mib"] < memory_mib


def many_lists(size: int) -> bytes:
    """Return a JSON object with so many values that it takes seconds to read them."""
    return b'{"labels":[' + b"[]," * (size // 3) + b"[]]}"
