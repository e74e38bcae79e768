"""Concurrent callers make random calls on a real cluster, while its nodes fail (docs/adr/0251).

The calls are checked at the end, by rules that hold for each order in which they may have run.
PRISM_SEED chooses other calls, and PRISM_ROUNDS repeats all faults.
"""

import asyncio
import collections
import contextlib
import os
import random
import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from prism_client import AsyncPrism, SandboxRestoredError
from tests import needs
from tests.integration.node_loss.callers import TOKEN, Call, Callers, Rest, Sdk
from tests.rigs.agent.points import POINTS
from tests.rigs.gateway import run_gateway
from tests.rigs.node_loss import FAULTS, Lab, run_lab

pytestmark = needs.sandboxes

_SEED = int(os.environ.get("PRISM_SEED", "1"))
_ROUNDS = int(os.environ.get("PRISM_ROUNDS", "1"))
#: How long a request or an error may be on its way. A lost node's lease is twice as long.
_TRANSIT_S = 3

_FILES = ("append", "append", "read", "move", "mv")
_STREAMS = (*_FILES, "stream", "follow")
_SERVERS = ("serve", "use", "use", "use", "use", "append", "read")
#: The callers and the calls of each sandbox. A letter is a connection of the SDK, or "r" for REST.
#: Streams and servers make most recoveries report a loss, which would cover a wrongly hidden one.
_SANDBOXES = (
    ("aa", _FILES),
    ("ab", _FILES),
    ("aab", ("append", "read")),
    ("ab", ("move", "mv")),
    ("ar", _FILES),
    ("aar", _STREAMS),
    ("ab", _STREAMS),
    ("aab", _SERVERS),
    ("abr", _SERVERS),
)


def _is_report(call: Call) -> bool:
    return call.error is not None and call.error.reason == SandboxRestoredError.reason


def _before(calls: Sequence[Call], call: Call) -> list[Call]:
    return [it for it in calls if it.is_answered and it.ended_s < call.began_s]


def _check_errors(calls: Sequence[Call], log: Sequence[str]) -> None:
    """Each error is the cluster's, and is right if it says that a call has left nothing."""
    written = {it.partition(":")[0] for it in log}
    for call in calls:
        if call.error is not None:
            assert call.error.origin == "cluster", call
            undone = re.findall(r"echo (\d{6}):[^`]*` [^.`]*changes are undone", str(call.error))
            assert not written.intersection(undone), call
            assert not (_was_refused(call) and call.name in written), call


def _was_refused(call: Call) -> bool:
    return "This call was not carried out" in str(call.error)


def _check_log(calls: Sequence[Call], log: list[str], notices_s: Sequence[float]) -> None:
    """The log only grows, and has one line of each answered write."""
    runs = collections.Counter(it.partition(":")[0] for it in log)
    for call in calls:
        assert runs[call.name] <= 1, f"has run twice: {call}"
        is_kept = call.lines == log[: len(call.lines)]
        if call.is_cancelled:  # a stream that nobody reads any more leaves its report to others
            assert is_kept or any(it > call.began_s for it in notices_s), f"contradicted: {call}"
        if not call.is_answered or call.kind not in ("append", "stream", "follow", "read"):
            continue
        assert is_kept, f"contradicted: {call}"
        assert runs[call.name] or call.kind == "read", f"lost: {call}"
        shown = {it.partition(":")[0] for it in call.lines}
        assert call.name in shown or call.kind in ("follow", "read"), f"not its own: {call}"
        for earlier in _before(calls, call):
            is_missing = runs[earlier.name] and earlier.name not in shown
            is_stale = is_missing or len(earlier.lines) > len(call.lines)
            assert not is_stale, f"{call} is older than {earlier}"


def _check_moves(calls: Sequence[Call], token: int) -> None:
    """Exactly one call has moved the token on from each number. The others have not found it."""
    moves = [it for it in calls if it.kind in ("move", "mv")]
    for number in range(max([token, *(it.token + 1 for it in moves)])):
        tries = [it for it in moves if it.token == number]
        answered = [it for it in tries if it.is_answered]
        winners = [it for it in answered if it.output]
        in_doubt = [it for it in tries if not (it.is_answered or _was_refused(it))]
        assert len(winners) <= 1, f"has moved twice: {winners}"
        if number < token:
            assert winners or in_doubt, f"nobody has moved {number}: {tries}"
        else:
            assert not answered, f"the token is back at {token}: {answered}"


def _check_servers(calls: Sequence[Call], notices_s: Sequence[float], transit_s: float) -> None:
    """A call misses a server only if the loss was reported before that call began."""
    #: For each server, the latest time at which it has certainly run.
    alive_s = {name: it.began_s for it in calls if it.is_answered for name in it.servers}
    for call in calls:
        if call.kind != "use" or not call.is_answered:
            continue
        told_s = notices_s  # without an epoch, a report to any caller counts
        if isinstance(call.client, Sdk):
            own = (it for it in calls if it.client is call.client and it.began_s < call.began_s)
            told_s = [it.ended_s for it in own if _is_report(it)]
        known = {name for it in _before(calls, call) for name in it.servers}
        for name in known - call.servers:
            is_told = any(alive_s[name] < it < call.began_s + transit_s for it in told_s)
            assert is_told, f"server {name} is gone without an error: {call}"


async def _inspect(callers: Callers, client: Sdk) -> tuple[list[str], int]:
    """Return the log and the number of the token."""
    call = await callers.call(client, "inspect")
    if _is_report(call):
        call = await callers.call(client, "inspect")
    assert call.is_answered, call
    tokens = re.findall(rf"{TOKEN}(\d+)", call.output)
    assert len(tokens) == 1, tokens
    return call.lines, int(tokens[0])


async def _run_round(
    lab: Lab, fault: str, sandboxes: dict[str, Callers], chance: random.Random
) -> None:
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        for callers in sandboxes.values():
            group.create_task(callers.run(stop))
        await asyncio.sleep(chance.uniform(2, 3))  # how long the callers work before the fault
        # Most points last too short a time for a fault to hit them by chance.
        for key in chance.sample([*sandboxes], len(sandboxes) // 3):
            lab.hold(key, chance.choice(POINTS))
        await asyncio.sleep(0.5)  # how long the calls are held
        await lab.strike(fault)
        stop.set()


@pytest.mark.timeout(900 * _ROUNDS)
async def test_concurrent_callers_see_no_third_case(tmp_path: Path, slack: int) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(16))
    chance = random.Random(_SEED)
    async with run_lab(tmp_path, slack) as lab, contextlib.AsyncExitStack() as stack:
        gateway = stack.enter_context(run_gateway(lab.control.api))
        other = await stack.enter_async_context(AsyncPrism(lab.control.api))
        sandboxes: dict[str, Callers] = {}
        for index, (letters, kinds) in enumerate(_SANDBOXES):
            sandbox = await lab.create()
            clients = {
                "a": Sdk(sandbox),
                "b": Sdk(await other.connect(sandbox.id)),
                "r": Rest(sandbox.id, gateway),
            }
            callers = Callers([clients[it] for it in letters], kinds, f"{_SEED} {index}")
            await callers.begin()
            sandboxes[sandbox.id] = callers
        for _ in range(_ROUNDS):
            for fault in chance.sample(FAULTS, len(FAULTS)):
                await _run_round(lab, fault, sandboxes, chance)

        counts = collections.Counter[str]()
        for key, callers in sandboxes.items():
            log, token = await _inspect(callers, Sdk(await lab.prism.connect(key)))
            steps = await lab.prism.history(key)
            notices_s = [it.start_time.timestamp() for it in steps if it.kind == "notice"]
            _check_errors(callers.calls, log)
            _check_log(callers.calls, log, notices_s)
            _check_moves(callers.calls, token)
            _check_servers(callers.calls, notices_s, _TRANSIT_S * slack)
            counts["calls"] += len(callers.calls)
            counts["cancelled"] += sum(it.is_cancelled for it in callers.calls)
            moves = (it for it in callers.calls if it.kind in ("move", "mv") and it.is_answered)
            counts["failed moves"] += sum(not it.output for it in moves)
            counts["recoveries"] += sum(it.kind == "start" for it in steps) - 1
            counts["notices"] += len(notices_s)
            counts.update(it.error.reason for it in callers.calls if it.error is not None)
        print(f"seed {_SEED}: {dict(counts)}")
