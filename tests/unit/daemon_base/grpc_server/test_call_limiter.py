import contextlib

import pytest

from prism_contract.errors import TooManyCallsError
from prism_daemon_base.grpc_server.call_limiter import CallLimiter


def test_client_at_its_limit_does_not_block_other_clients() -> None:
    limiter = CallLimiter(calls_per_client_max=2, calls_max=3)
    limiter.acquire("a", 1)
    limiter.acquire("a", 1)
    with pytest.raises(TooManyCallsError, match="this connection already has 2 calls") as caught:
        limiter.acquire("a", 1)
    assert caught.value.retry_after_s
    limiter.acquire("b", 1, "other")
    limiter.release("b", 1, "other")
    limiter.acquire("b", 1, "other")
    with pytest.raises(TooManyCallsError, match="all clients together have 3 calls"):
        limiter.acquire("c", 1)


def test_project_leaves_room_for_others_however_many_connections_it_has() -> None:
    limiter = CallLimiter(calls_max=8, bytes_max=800)
    for number in range(6):
        limiter.acquire(f"b{number}", 10, "b")
    with pytest.raises(TooManyCallsError, match="the project b already has 6 calls"):
        limiter.acquire("b7", 1, "b")
    limiter.acquire("a", 1, "a")
    limiter.release("a", 1, "a")
    limiter.release("b0", 10, "b")
    with pytest.raises(TooManyCallsError, match="the project b already has 5 calls with 50"):
        limiter.acquire("b7", 600, "b")
    limiter.acquire("b7", 1, "b")


def test_request_bytes_are_limited_per_client_and_in_total() -> None:
    limiter = CallLimiter(bytes_per_client_max=10, bytes_max=15)
    # A single call may be larger: the server limits the size of each message.
    limiter.acquire("a", 50)
    limiter.release("a", 50)
    limiter.acquire("a", 8)
    with pytest.raises(TooManyCallsError, match="this connection already has 8 request bytes"):
        limiter.acquire("a", 3)
    with pytest.raises(TooManyCallsError, match="all clients together have 8 request bytes"):
        limiter.acquire("b", 8)
    limiter.acquire("b", 7, "other")


def test_neither_the_default_project_nor_two_projects_together_take_all_calls() -> None:
    limiter = CallLimiter(calls_max=64)
    counts = {"": 0, "a": 0, "b": 0}
    for project in counts:
        with contextlib.suppress(TooManyCallsError):
            while True:
                limiter.acquire(f"{project}{counts[project]}", 0, project)
                counts[project] += 1
    assert counts == {"": 48, "a": 12, "b": 3}
