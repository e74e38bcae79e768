"""Distinguishes faults of the cluster from failures of a task, so that no fault is scored."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncSandbox, PrismError
from prism_client.aio.connection import Connection
from prism_client.aio.operations import commands
from prism_client.aio.operations.lifecycle import get_with_usage
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.watching import READY, condition_of
from prism_client.compat import wait_for
from prism_client.integrations.faults import is_in_recovery
from prism_contract.causes import DATA_UNAVAILABLE, LEASE_EXPIRED
from prism_contract.reasons import origin_of

#: The first fault of each trial that had one. A verifier can have an environment of its own.
_faults: Final[dict[object, str]] = {}
#: After a time limit, a node that does not answer for this long counts as lost. Ctrl-C waits too.
_ANSWER_S: Final = 30.0


def raise_swallowed_cancellation() -> None:
    """Raise `CancelledError` if this task was cancelled, and has gone on.

    `Faults.guard` cannot tell Ctrl-C from a time limit, and may turn both into a fault. Only a time
    limit takes its cancellation back, so the next attempt can tell.
    """
    # The SDK's types are those of Python 3.10, which lacks this method.
    if getattr(asyncio.current_task(), "cancelling", int)():
        raise asyncio.CancelledError


class RuntimeRequestError(RuntimeError):
    """A fault of the cluster has affected a trial, so its result says nothing about the agent.

    Harbor handles an exception according to its class name. With this name, it repeats the trial
    without grading it. With an unknown name, it would grade the trial and accept the reward.
    """


class Faults:
    """Detects and remembers faults of the cluster that affect a trial.

    Harbor and its agents ignore many errors, so each call after a fault fails too.

    Args:
        connection: The connection to the cluster.
        trial: Identifies this attempt of the trial.
    """

    def __init__(self, connection: Connection, trial: object) -> None:
        self._connection = connection
        self._trial = trial
        #: The sandbox of each service, as it was before its command started.
        self._watched: dict[str, pb.Sandbox] = {}

    async def watch(self, service: str, sandbox: AsyncSandbox) -> None:
        """Record the initial state of a service's sandbox."""
        # This waits until the sandbox has started.
        await sandbox.info()
        self._watched[service] = await get_with_usage(self._connection, sandbox.id)

    def forget(self, service: str) -> None:
        """Do not watch a service any more, because Harbor stops it."""
        self._watched.pop(service, None)

    def allows_repeats(self, service: str) -> bool:
        """Return whether a service's sandbox has `repeat_with_network`."""
        return service in self._watched and self._watched[service].spec.repeat_with_network

    def record(self, text: str) -> RuntimeRequestError:
        """Remember a fault, and return the error for the first one of the trial."""
        first = _faults.setdefault(self._trial, text)
        return RuntimeRequestError(
            f"{first}. The trial gets no reward; with --max-retries, Harbor repeats it"
        )

    def raise_earlier(self) -> None:
        """Raise `RuntimeRequestError` if the trial has had a fault."""
        if self._trial in _faults:
            raise self.record("")

    @asynccontextmanager
    async def guard(self) -> AsyncIterator[None]:
        """Wrap calls to sandboxes. Errors that the task has caused pass through unchanged.

        Raises:
            RuntimeRequestError: There is a fault, or there was one before.
        """
        self.raise_earlier()
        try:
            yield
        except (asyncio.CancelledError, RuntimeError):  # the second is the timeout of a command
            # Harbor keeps only a trial's first exception, and does not retry after a time limit.
            await self._check_time_limit()
            raise
        except PrismError as error:
            if error.origin == "cluster" or (error.retry and error.origin == "caller"):
                raise self.record(error.message) from error
            await self.check()
            raise

    async def _check_time_limit(self) -> None:
        """Raise `RuntimeRequestError` if a lost node has used some of the trial's time."""
        self.raise_earlier()
        asking = asyncio.gather(*map(self._has_lost_node, self._watched.values()))
        try:
            losses = await wait_for(asking, _ANSWER_S)
        except asyncio.TimeoutError:
            losses = [True]
        if any(losses):
            raise self.record("a node was lost, and a time limit has run out")

    async def _has_lost_node(self, initial: pb.Sandbox) -> bool:
        try:
            now = await get_with_usage(self._connection, initial.id)
            if now.state == READY and not _has_moved(now, initial):
                # The cluster may not know yet that the node is dead.
                await self._list_execs(now)
                now = await get_with_usage(self._connection, initial.id)
        except PrismError as error:
            return error.origin == "cluster"
        has_ended = now.state != READY and origin_of(condition_of(now).cause) == "cluster"
        return has_ended or _has_moved(now, initial)

    async def _list_execs(self, sandbox: pb.Sandbox) -> pb.ListExecsResponse:
        return await commands.list_all(SandboxRef(self._connection, sandbox))

    async def check(self) -> None:
        """Look for faults that no call has noticed, such as the end of another service.

        Raises:
            RuntimeRequestError: There is a fault, or the cluster cannot tell whether there is one.
        """
        self.raise_earlier()
        watched = list(self._watched.items())
        faults = await asyncio.gather(*(self._find(initial) for _, initial in watched))
        for (service, _), fault in zip(watched, faults, strict=True):
            if fault:
                raise self.record(f"service {service}: {fault}")

    async def _find(self, initial: pb.Sandbox) -> str | None:
        """Return the fault that has affected a sandbox; None if there is none."""
        try:
            now = await get_with_usage(self._connection, initial.id)
            has_moved = _has_moved(now, initial)
            if has_moved:
                # This waits for the recovery, and fails if something is lost.
                await AsyncSandbox(self._connection, initial).files.exists("/")
                now = await get_with_usage(self._connection, initial.id)
            if now.state != READY and not is_in_recovery(now):
                condition = condition_of(now)
                if origin_of(condition.cause) == "sandbox":
                    return None
                return f"its sandbox is {condition.state} ({condition.cause}) {now.message}".strip()
            if not has_moved and now.ready_time != initial.ready_time:
                return "its sandbox was started again, or its node was lost for a while"
            listed = await self._list_execs(now)
            if DATA_UNAVAILABLE in (now.reason, *(each.exit.reason for each in listed.execs)):
                return "files of its image could not be read"
            if any(each.exit.reason == LEASE_EXPIRED for each in listed.execs):
                return "a command has failed after an outage of the cluster had held it up"
            # Commands survive a restart of `prism-agent`, but its DNS server does not. A command
            # that has failed for this reason looks like an ordinary failure.
            network = now.spec.network
            has_dns = network.mode == pb.NETWORK_MODE_EGRESS or network.HasField("private")
            agent_start = now.usage.agent_start_time
            if has_moved:
                has_restarted = agent_start.ToNanoseconds() > now.ready_time.ToNanoseconds()
            else:
                has_restarted = agent_start != initial.usage.agent_start_time
            if now.spec.model and has_restarted:
                return "prism-agent was restarted on its node, and requests to the model failed"
            if has_dns and has_restarted:
                return "prism-agent was restarted on its node, and DNS did not work meanwhile"
        except PrismError as error:
            return error.message
        return None


def _has_moved(now: pb.Sandbox, initial: pb.Sandbox) -> bool:
    return is_in_recovery(now) or now.recoveries != initial.recoveries
