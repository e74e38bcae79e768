"""Caches the records of sandboxes, and protects the ports of private sandboxes."""

import time
from typing import Final

from cachetools import LRUCache

from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.reference import SandboxRef
from prism_contract.errors import NotFoundError, PrismError
from prism_gateway.cluster import SharedCalls, check_id
from prism_gateway.e2b.access import Access
from prism_gateway.e2b.interpreter import start as interpreter
from prism_gateway.e2b.keys import ANYBODY, Keys
from prism_gateway.e2b.records import Record, read_record
from prism_gateway.hosts import Headers, SandboxPort
from prism_gateway.ports.credentials import Access as PortAccess
from prism_gateway.responses import RefusedError, Scope

#: Size of the cache of records.
_RECORDS_MAX: Final = 10_000
#: An older record is read again, because users can change the labels.
_RECORD_TTL_S: Final = 0.5
#: The lifetime for requests with a token. They use the record only for defaults such as the
#: user. So commands need no control node.
_DEFAULTS_TTL_S: Final = 600.0
#: The record of a sandbox that needs a token for everything.
_CLOSED: Final = Record(is_e2b=False)


class SandboxGuard:
    """Decides which requests may reach a sandbox.

    Args:
        access: Issues the tokens of E2B's API.
        keys: The API keys that are valid.
    """

    def __init__(self, access: Access, keys: Keys) -> None:
        self._access = access
        self._keys = keys
        #: The records, with the monotonic time at which they were read. A request that names the
        #: wrong project must not affect others, so the cache key includes the project's connection.
        self._records: LRUCache[tuple[Connection, str], tuple[float, Record]] = LRUCache(
            _RECORDS_MAX
        )
        self._reading: SharedCalls[tuple[float, Record]] = SharedCalls()

    async def record(
        self, connection: Connection, sandbox_id: str, *, has_token: bool = False
    ) -> Record:
        """Return the record of a sandbox, also if it was deleted a short time ago.

        If the cluster needs tokens, an unknown sandbox gets the record `_CLOSED`. So an
        unauthorized client cannot find out whether a sandbox exists.

        Raises:
            NotFoundError: There is no such sandbox, and the cluster needs no tokens.
        """
        key = connection, sandbox_id
        read_s, record = self._records.get(key, (float("-inf"), _CLOSED))
        if time.monotonic() - read_s > (
            _DEFAULTS_TTL_S if has_token and record.is_e2b else _RECORD_TTL_S
        ):
            read_s, record = await self._reading.run(key, lambda: self._read(*key))
            self._records[key] = read_s, record
        return record

    async def _read(self, connection: Connection, sandbox_id: str) -> tuple[float, Record]:
        """Return the record of a sandbox, and the monotonic time at which it was requested."""
        check_id(sandbox_id)
        now_s = time.monotonic()
        try:
            sandbox = await sandboxes.get(SandboxRef(connection, sandbox_id))
        except PrismError as error:
            if error.reason != NotFoundError.reason or await self._keys.valid() == ANYBODY:
                raise
            return now_s, _CLOSED
        return now_s, read_record(sandbox.spec.labels)

    async def find_access(
        self, connection: Connection, target: SandboxPort, scope: Scope
    ) -> PortAccess:
        """Return the access rules for a request to a port of a sandbox.

        No cluster token is needed if authentication is off, if the port is public, or if E2B's API
        has created the sandbox (E2B's clients expect open ports). The port of the code interpreter
        is different: the id of a sandbox is in the URLs of its ports, so it must not be enough to
        run code.

        Raises:
            NotFoundError: There is no such sandbox, and the cluster needs no tokens.
        """
        record = await self.record(connection, target.sandbox)
        host = record.host.replace("${PORT}", str(target.port))
        if target.port in record.public_ports:
            return PortAccess(True, host)
        headers = Headers(scope["headers"])
        if record.is_private:
            token = headers.get("e2b-traffic-access-token")
            if not await self._access.admit(target.sandbox, token, "traffic"):
                text = "the ports of this sandbox need its token in E2b-Traffic-Access-Token"
                return PortAccess(False, host, RefusedError(403, text))
        is_open = record.is_open or record.has_open_interpreter
        if target.port == interpreter.PORT and not is_open:
            # E2B's SDK sends no token with requests for contexts, which run no code.
            is_context = scope["path"].split("/")[1:2] == ["contexts"]
            token = headers.get("x-access-token")
            is_valid = await self._access.admit(target.sandbox, token)
            return PortAccess(is_valid or (is_context and record.is_e2b))
        return PortAccess(record.is_e2b or await self._keys.valid() == ANYBODY, host)
