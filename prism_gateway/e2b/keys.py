"""Tracks the valid API keys. The access tokens of a key become invalid with the key.

Some requests have no API key, only an access token that was issued for a key. The gateway serves
them with its own permissions, so control nodes cannot abort them when the key is revoked. The
gateway does that itself.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Final
from weakref import WeakKeyDictionary

from prism.access.v1 import access_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations.access import get_caller, list_tokens
from prism_client.errors import UnreachableError
from prism_contract.errors import PrismError
from prism_gateway.cluster import Cluster, SharedCalls
from prism_gateway.responses import RefusedError

#: Maximum age of the cached list of keys. So a revoked key is refused within a second.
_CACHE_TTL_S: Final = 0.5
#: While no control node answers, the list stays valid for as long as the shortest lease of a node.
_STALE_MAX_S: Final = 15.0
#: How long a request waits for a new list before it uses the cached one.
_REFRESH_WAIT_S: Final = 0.5
#: Stands for all clients of a cluster that needs no tokens.
ANYBODY: Final = frozenset({""})
#: The timeout with which the current request can be aborted.
_request_timeout: Final[ContextVar[asyncio.Timeout]] = ContextVar("end")


class Keys:
    """Caches the valid tokens of all regions. A key is a token's id plus its last rotation time.

    Args:
        cluster: Access to the cluster, with the permissions of an operator.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        #: Projects and ids of the tokens, by key. Tokens of two regions can have the same name.
        self._tokens: dict[str, tuple[str, str]] = {}
        #: Monotonic time at which the list was requested.
        self._read_s = float("-inf")
        self._reading = SharedCalls[None]()
        #: Monotonic time at which `find` first saw each client's connection, and so its token.
        self._first_seen_s: WeakKeyDictionary[Connection, float] = WeakKeyDictionary()
        #: The requests in progress that `admit` has allowed, with their keys.
        self._admitted: dict[asyncio.Timeout, frozenset[str]] = {}

    @asynccontextmanager
    async def request(self) -> AsyncIterator[None]:
        """Serve a request in the block.

        Raises:
            RefusedError: The key with which it was admitted is not valid any more.
        """
        timeout = asyncio.timeout(None)
        _request_timeout.set(timeout)
        try:
            async with timeout:
                yield
        except TimeoutError:
            if not timeout.expired():
                raise
            raise RefusedError(401, "the API key was revoked or has expired") from None
        finally:
            self._admitted.pop(timeout, None)

    async def admit(self, key: str) -> bool:
        """Return whether a key is valid. If so, revoking it aborts the current request.

        Raises:
            PrismError: No control node answers, or the gateway does not have the role operator.
        """
        is_valid = key in await self.valid()
        if is_valid:
            timeout = _request_timeout.get()
            self._admitted[timeout] = self._admitted.get(timeout, frozenset()) | {key}
        return is_valid

    async def run(self) -> None:
        """Abort the requests whose keys are no longer valid. Runs until it is cancelled."""
        while True:
            await asyncio.sleep(_CACHE_TTL_S / 2)
            # Copy first: a request that is admitted later may use a key that is not in the cached
            # list yet.
            admitted = dict(self._admitted)
            try:
                valid = await self.valid() if admitted else ANYBODY
            except PrismError:
                # Requests continue while there is no leader, as calls to control nodes do.
                continue
            for timeout, keys in admitted.items():
                if not keys <= valid and timeout in self._admitted and not timeout.expired():
                    timeout.reschedule(0)

    async def valid(self) -> frozenset[str]:
        """Return all keys that may use sandboxes.

        Raises:
            PrismError: No control node answers, or the gateway does not have the role operator.
        """
        await self._cluster.update_policy()
        if not self._cluster.needs_tokens:
            return ANYBODY
        return frozenset(await self._read())

    async def by_project(self) -> dict[str, list[str]]:
        """Return all keys that may use sandboxes, by the projects of their tokens.

        The keys of the default project and of operators are under the name "".

        Raises:
            PrismError: No control node answers, or the gateway does not have the role operator.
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
        # The token can be newer than the cached list, and than a refresh in progress. After a
        # rotation, an older list has the same id with the previous key.
        first_seen_s = self._first_seen_s.setdefault(connection, time.monotonic())
        for _ in range(3):
            for key, (_, token_id) in (await self._read()).items():
                if token_id == me.token_id and self._read_s >= first_seen_s:
                    return key
            await self._reading.run(None, self._refresh)
        return ""

    async def _read(self) -> dict[str, tuple[str, str]]:
        while (age_s := time.monotonic() - self._read_s) > _STALE_MAX_S:
            await self._reading.run(None, self._refresh)
        if age_s > _CACHE_TTL_S:
            with suppress(TimeoutError, UnreachableError):
                async with asyncio.timeout(_REFRESH_WAIT_S):
                    await self._reading.run(None, self._refresh)
        return self._tokens

    async def _refresh(self) -> None:
        asked_s = time.monotonic()
        tokens = await list_tokens(self._cluster.own, local_use_only=True)
        now_ms = time.time() * 1000
        self._tokens = {
            f"{token.id}-{token.create_time.ToMilliseconds()}": (token.project, token.id)
            for token in tokens
            if token.role >= pb.ROLE_USER
            and not token.suspended
            and not 0 < token.expire_time.ToMilliseconds() <= now_ms
        }
        self._read_s = asked_s
