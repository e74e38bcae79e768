"""The replies to recent calls, so that a repeated call takes effect once (docs/adr/0285)."""

import asyncio
import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Hashable
from contextlib import nullcontext
from typing import Any, Final, NamedTuple, TypeVar, cast
from weakref import WeakValueDictionary

from cachetools import TTLCache
from google.protobuf.message import Message

from prism_contract.errors import RequestIdReusedError
from prism_contract.limits import MIB
from prism_daemon_base import caller

Reply = TypeVar("Reply", bound=Message | bytes)

#: As long as the control plane keeps the request ids of sandboxes.
KEPT_S: Final = 3600
#: Above this size, the project with the most bytes loses its oldest replies. Repeats arrive after
#: seconds, and this is enough for 16,000 small replies.
_BYTES_MAX: Final = 16 * MIB
#: The memory that an entry needs besides the data of its reply.
_ENTRY_BYTES: Final = 1024


class _Entry(NamedTuple):
    fingerprint: bytes
    reply_type: Any
    #: The encoded reply. A message would keep the memory of its whole arena alive.
    data: bytes


class ReplyCache:
    """Keeps the replies to successful calls in memory. It must get no reply that has a secret."""

    def __init__(self) -> None:
        self._entries: TTLCache[Hashable, _Entry] = TTLCache(math.inf, KEPT_S)
        #: By project: the key and the size of each entry, the oldest first. Some may have expired.
        self._shares: dict[str, deque[tuple[Hashable, int]]] = {}
        #: By project: the sum of these sizes.
        self._bytes = Counter[str]()
        self._locks: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()

    async def once(
        self,
        key: Hashable,
        work: Callable[[], Awaitable[Reply]],
        fingerprint: bytes = b"",
        *,
        waits: bool = True,
    ) -> Reply:
        """Return the reply of an earlier call with this key, or else the result of `work`.

        Args:
            key: The request id, with all that limits who may get the reply.
            work: Executes the call.
            fingerprint: Digest of the request; empty if it cannot be compared.
            waits: Whether to wait for an attempt that still runs, and to run only if it fails.

        Raises:
            RequestIdReusedError: The key was used for another request.
        """
        async with self._locks.setdefault(key, asyncio.Lock()) if waits else nullcontext():
            if (entry := self._entries.get(key)) is None:
                reply = await work()
                data = reply if isinstance(reply, bytes) else reply.SerializeToString()
                self._keep(key, _Entry(fingerprint, type(reply), data))
                return reply
        if fingerprint and entry.fingerprint not in (fingerprint, b""):
            raise RequestIdReusedError(
                "the request_id was used before for another request: use a new id for each "
                "request, and repeat an id only with the same contents",
                field="request_id",
            )
        is_encoded = entry.reply_type is bytes
        return cast("Reply", entry.data if is_encoded else entry.reply_type.FromString(entry.data))

    def _keep(self, key: Hashable, entry: _Entry) -> None:
        project = caller.identity.get().project
        if project not in self._shares:
            for idle in [it for it, own in self._shares.items() if own[-1][0] not in self._entries]:
                del self._shares[idle], self._bytes[idle]
        size = _ENTRY_BYTES + len(entry.data)
        self._entries[key] = entry
        self._shares.setdefault(project, deque()).append((key, size))
        self._bytes[project] += size
        while self._bytes.total() > _BYTES_MAX:
            ((largest, _),) = self._bytes.most_common(1)
            oldest, size = self._shares[largest].popleft()
            self._entries.pop(oldest, None)
            self._bytes[largest] -= size
            if not self._shares[largest]:
                del self._shares[largest], self._bytes[largest]
