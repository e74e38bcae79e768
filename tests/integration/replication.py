"""Waits for the replicas of a history, for which no call of a plain sandbox waits."""

from prism_client import AsyncPrism, AsyncSandbox, IncompleteListError
from tests.rigs.waiting import until


async def replicated(prism: AsyncPrism, sandbox: AsyncSandbox) -> None:
    """Wait until all steps so far, and the objects that they need, have a second copy."""

    async def is_replicated() -> bool:
        try:
            steps = await sandbox.history()
        except IncompleteListError as error:
            steps = error.result
        return bool(steps) and (await prism.histories.get(sandbox.id)).is_replicated

    await until(is_replicated)
