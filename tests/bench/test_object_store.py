"""The proxy in front of the benchmarks' object store."""

import time

from bench.object_store import LATENCY_S, run_proxy
from tests.rigs.fakes.object_store import run_object_store


def test_each_request_is_delayed_and_counted() -> None:
    with run_object_store() as store, run_proxy(store.url) as proxy:
        store.url = proxy.url
        store.objects()  # opens the connection
        began_s = time.monotonic()
        store.objects()
        assert time.monotonic() - began_s >= LATENCY_S
        counts = proxy.counts()
        assert counts["requests"] == counts["GET"] == store.requests == 2
        assert counts["downloaded_bytes"] > 0
