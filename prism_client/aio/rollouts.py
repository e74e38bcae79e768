"""Decides which failures are scored, and which are repeated (docs/adr/0235)."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from prism_client.aio.histories import AsyncHistories
from prism_client.aio.operations.lifecycle import delete_quietly
from prism_client.aio.options import SandboxOptions
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.arguments import check_texts
from prism_contract.backoff import backoff_delay
from prism_contract.causes import NODE_OVERLOADED
from prism_contract.errors import InvalidArgumentError, NotFoundError, PrismError
from prism_contract.reasons import has_trait

logger = logging.getLogger(__name__)

#: If faults hit one attempt in ten, one rollout in a million fails this often.
ATTEMPTS: Final = 6
#: The pauses between six failed starts add up to a minute, in which a node can restart.
_PAUSE_MAX_S: Final = 30
#: Metadata key that marks an error as final, so that a rollout does not retry a failed `grade`.
_EXHAUSTED: Final = "attempts"
#: With one reserved core, a timeout is never blamed on a busy node.
_RESERVED_MILLICORES: Final = 1000


def is_fault(error: PrismError) -> bool:
    """Return whether an error makes an episode worthless."""
    return error.origin == "cluster"


def _cause(error: PrismError) -> str:
    return error.cause or error.reason


@dataclass(kw_only=True)
class Scoring:
    """Runs a function in new sandboxes until there is a reward.

    Attributes:
        create: Creates the sandbox of an attempt, with additional options.
        has_submission: Whether `create` writes the model's files. The reward then belongs to the
            history of the rollout, and is not stored here.
    """

    create: Callable[[SandboxOptions], Awaitable[AsyncSandbox]]
    work: Callable[[AsyncSandbox], Awaitable[float]]
    attempts: int
    metadata: Mapping[str, str] | None
    has_submission: bool = False
    #: The CPU time that the next attempts reserve; 0 until a busy node has caused a timeout.
    _reserved_millicores: int = 0
    #: The sandboxes of the attempts whose results are stored.
    _stored_ids: list[str] = field(default_factory=list)

    async def run(self) -> float:
        """Return the reward."""
        if self.attempts < 1:
            raise InvalidArgumentError("attempts: must be at least 1", field="attempts")
        check_texts("metadata", self.metadata)
        faults: list[str] = []
        more: SandboxOptions = {}
        while True:
            sandbox = None
            try:
                sandbox = await self._create(more)
                reward = await self._work_in(sandbox)
            except PrismError as error:
                if error.origin == "caller" or _EXHAUSTED in error.metadata:
                    raise
                if self._is_scored(error, sandbox, faults):
                    await self._store(sandbox, {"reward": 0.0}, error=_cause(error))
                    return 0.0
                await self._store(sandbox, {}, error=_cause(error))
                if len(faults) == self.attempts or error.origin == "sandbox":
                    error.metadata = error.metadata | {_EXHAUSTED: str(len(faults))}
                    raise
                if sandbox is not None and _cause(error) == NODE_OVERLOADED:
                    self._reserve_cpu(sandbox)
                logger.warning("Prism: trying again in a new sandbox: %s", error)
                more = {"name": ""}  # the old sandbox keeps its name until its node has removed it
                if sandbox is None:  # a start can fail at once, such as while a node is away
                    await asyncio.sleep(backoff_delay(len(faults), 1, _PAUSE_MAX_S))
            else:
                await self._store(sandbox, {"reward": reward})
                return reward

    def _is_scored(
        self, error: PrismError, sandbox: AsyncSandbox | None, faults: list[str]
    ) -> bool:
        """Return whether an error is a reward of 0. If it uses up an attempt, add it to faults."""
        if error.origin == "sandbox":
            return sandbox is not None or self.has_submission
        faults.append(_cause(error))
        # If the last two attempts both ran out of memory or disk, the work is the cause.
        is_pressure = all(has_trait(each, "pressure") for each in faults[-2:])
        return sandbox is not None and len(faults) == self.attempts > 1 and is_pressure

    def _reserve_cpu(self, sandbox: AsyncSandbox) -> None:
        """Reserve CPU time for the next attempts, so that a slow program cannot blame the node."""
        limits = sandbox._sandbox.spec.limits
        wanted = min(limits.cpu_millicores or _RESERVED_MILLICORES, _RESERVED_MILLICORES)
        self._reserved_millicores = max(wanted, limits.reserved_cpu_millicores)

    async def _create(self, more: SandboxOptions) -> AsyncSandbox:
        if self._reserved_millicores:
            try:
                return await self.create({**more, "reserved_cpu": self._reserved_millicores / 1000})
            except PrismError as error:
                # The node may be less busy by now.
                logger.warning("Prism: cannot reserve CPU time for the next attempt: %s", error)
        return await self.create(more)

    async def _work_in(self, sandbox: AsyncSandbox) -> float:
        try:
            return float(await self.work(sandbox))
        finally:
            await delete_quietly(sandbox._connection, sandbox.id)

    async def _store(
        self, sandbox: AsyncSandbox | None, scores: Mapping[str, float], **more: str
    ) -> None:
        if sandbox is None or self.has_submission or not sandbox.has_history:
            return
        histories = AsyncHistories(sandbox._connection)
        earlier_ids = self._stored_ids[:]
        self._stored_ids.append(sandbox.id)
        if earlier_ids:
            more["attempt"] = str(len(self._stored_ids))
        metadata = {**more, **(self.metadata or {})}
        try:
            await histories.annotate(sandbox.id, scores=scores, metadata=metadata)
            for each in earlier_ids:
                with contextlib.suppress(NotFoundError):  # it can have expired
                    await histories.annotate(each, metadata={"repeated_as": sandbox.id})
        except InvalidArgumentError:
            raise
        except PrismError as error:
            logger.warning("Prism: the result of %s was not stored: %s", sandbox.id, error)
