"""The API keys that are valid now. What was issued to a key ends with it."""

import asyncio
import time
from typing import Final

from prism.access.v1 import access_pb2 as pb

from prism_client.aio.connection import Connection
from prism_gateway.cluster import Cluster, get_caller

#: Age of the list up to which it is used. So a revoked key is refused within a second.
_AGE_S: Final = 0.5
#: Stands for all clients of a cluster that needs no tokens.
ANYBODY: Final = frozenset({""})


class Keys:
    """Knows the tokens of all regions by their ids and the times of their last rotation.

    Args:
        cluster: Access to the cluster, with the rights of an operator.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        #: Projects and ids of the tokens, by key. Tokens of two regions can have the same name.
        self._tokens: dict[str, tuple[str, str]] = {}
        #: Monotonic time at which the list was requested.
        self._read_s = float("-inf")
        self._reading = asyncio.Lock()

    async def valid(self) -> frozenset[str]:
        """Return all keys that may use sandboxes.

        Raises:
            PrismError: No control node answers, or the gateway has not the role operator.
        """
        await self._cluster.update_policy()
        if not self._cluster.needs_tokens:
            return ANYBODY
        return frozenset(await self._read())

    async def by_project(self) -> dict[str, list[str]]:
        """Return all keys that may use sandboxes, by the projects of their tokens.

        Those of the default project and of operators have the name "".

        Raises:
            PrismError: No control node answers, or the gateway has not the role operator.
        """
        await self._cluster.update_policy()
        if not self._cluster.needs_tokens:
            return {"": list(ANYBODY)}
        found: dict[str, list[str]] = {}
        for key, (project, _) in (await self._read()).items():
            found.setdefault(project, []).append(key)
        return found

    async def find(self, connection: Connection) -> str:
        """Return the key of a client; empty if the cluster needs no tokens.

        Raises:
            PrismError: The client's token is not valid, or no control node answers.
        """
        me = await get_caller(connection)
        if not me.tokens_required:
            return ""
        for _ in range(2):  # the token can be younger than the list
            for key, (_, token_id) in (await self._read()).items():
                if token_id == me.token_id:
                    return key
            self._read_s = float("-inf")
        return ""

    async def _read(self) -> dict[str, tuple[str, str]]:
        async with self._reading:
            now_s = time.monotonic()
            if now_s - self._read_s > _AGE_S:
                request = pb.ListTokensRequest(local_use_only=True, all_regions=True)
                answer = await self._cluster.own.call(
                    lambda stubs: stubs.access.ListTokens, request
                )
                now_ms = time.time() * 1000
                self._tokens = {
                    f"{token.id}-{token.create_time.ToMilliseconds()}": (token.project, token.id)
                    for token in answer.tokens
                    if token.role >= pb.ROLE_USER
                    and not 0 < token.expire_time.ToMilliseconds() <= now_ms
                }
                self._read_s = now_s
            return self._tokens
