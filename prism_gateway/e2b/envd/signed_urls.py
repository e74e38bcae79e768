"""Finds the sandbox of a signed URL that does not name it.

E2B's packages make such URLs if they know only the address of the gateway. Only one sandbox's token
produces the signature, so the gateway must try the tokens of all sandboxes. Anybody can send such
requests, so the work is rate-limited: the gateway lists the sandboxes at most once a second,
searches for one URL at a time, and sleeps after each part of the work.
"""

import asyncio
import time
from collections import Counter
from typing import Final

from cachetools import LRUCache
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations.regions import list_everywhere
from prism_contract.errors import QueueFullError
from prism_daemon_base.fairness import is_within_share
from prism_gateway.cluster import Cluster, public_id
from prism_gateway.e2b.access import SignedUrl
from prism_gateway.e2b.lifecycle import EXISTING_STATES
from prism_gateway.e2b.records import CREATED_BY_E2B
from prism_gateway.e2b.settings import Settings
from prism_gateway.responses import RefusedError

#: Minimum interval between two listings of the sandboxes.
_LIST_INTERVAL_S: Final = 1.0
#: Maximum number of waiting searches, for all clients together.
_WAITING_MAX: Final = 32
#: Number of signatures that are computed in one batch. A batch takes about a millisecond.
_SIGNATURES_AT_ONCE: Final = 200
#: After each batch, the search sleeps for this multiple of the time that the batch took.
_SLEEP_FACTOR: Final = 4
#: Size of the cache that maps URLs to sandboxes. Clients read a file in several parts.
_CACHE_SIZE: Final = 1000


class UrlSearch:
    """Finds the sandboxes of signed URLs.

    Args:
        cluster: Access to the cluster, with the permissions of an operator.
        settings: The settings of the E2B API.
    """

    def __init__(self, cluster: Cluster, settings: Settings) -> None:
        self._cluster = cluster
        self._settings = settings
        #: The sandboxes, the latest first: project, id and public id.
        self._sandboxes: list[tuple[str, str, str]] = []
        self._listed_s = float("-inf")
        self._cache: LRUCache[SignedUrl, str] = LRUCache(_CACHE_SIZE)
        #: The number of waiting searches, by client address.
        self._waiting: Counter[str] = Counter()
        self._search_lock = asyncio.Lock()
        self._list_lock = asyncio.Lock()

    async def find(self, url: SignedUrl, client: str) -> str:
        """Return the public id of the sandbox. The caller must check the signature again.

        Args:
            url: The URL.
            client: Address of the client.

        Raises:
            RefusedError: No sandbox has a token that makes this signature.
            QueueFullError: There are too many requests.
        """
        if (known := self._cache.get(url)) is not None:
            return known
        if not is_within_share(self._waiting[client], self._waiting.total(), _WAITING_MAX):
            raise QueueFullError(
                "too many signed URLs at once; use a URL with the host of the sandbox",
                retry_after_s=1.0,
            )
        asked_s = time.monotonic()
        self._waiting[client] += 1
        try:
            found, listed_s = await self._search(url)
            # The sandbox may be newer than the cached list.
            if not found and listed_s < asked_s:
                await self._list(asked_s)
                found, _ = await self._search(url)
        finally:
            self._waiting[client] -= 1
            if not self._waiting[client]:
                del self._waiting[client]
        if not found:
            raise RefusedError(401, "the signature of the URL is not valid")
        self._cache[url] = found
        return found

    async def _list(self, after_s: float) -> None:
        """Refresh the list of sandboxes, unless it is already newer than a given time."""
        async with self._list_lock:
            if self._listed_s < after_s:
                await asyncio.sleep(self._listed_s + _LIST_INTERVAL_S - time.monotonic())
                request = pb.ListSandboxesRequest(label_selector=CREATED_BY_E2B, all_projects=True)
                request.states.extend(EXISTING_STATES)
                began_s = time.monotonic()
                found, _ = await list_everywhere(self._cluster.own, request)
                found.sort(key=lambda each: each.create_time.ToNanoseconds(), reverse=True)
                self._sandboxes = [(each.project, each.id, public_id(each)) for each in found]
                self._listed_s = began_s

    async def _search(self, url: SignedUrl) -> tuple[str, float]:
        """Return the public id, or an empty string, and the time of the list that was searched."""
        async with self._search_lock:
            listed_s = self._listed_s
            return await self._try_all(url), listed_s

    async def _try_all(self, url: SignedUrl) -> str:
        keys = await self._settings.keys.by_project()
        signatures = 0
        began_s = time.monotonic()
        for project, sandbox_id, name in self._sandboxes:
            # A sandbox is used with tokens of its project, or with tokens of operators, which have
            # no project.
            candidates = keys.get("", []) + (keys.get(project, []) if project else [])
            if self._settings.access.find_signer(sandbox_id, url, candidates) is not None:
                return name
            signatures += len(candidates)
            if signatures >= _SIGNATURES_AT_ONCE:
                await asyncio.sleep(_SLEEP_FACTOR * (time.monotonic() - began_s))
                signatures = 0
                began_s = time.monotonic()
        return ""
