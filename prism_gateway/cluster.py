"""The gateway's access to the cluster."""

import asyncio
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Hashable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, Final, Generic, TypeVar

from cachetools import LRUCache
from prism.access.v1 import access_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.access import get_caller
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.watching import READY, condition_of, is_moving, wait_until
from prism_client.config import ClientConfig
from prism_client.enums import state_name
from prism_client.failures import Deadline
from prism_client.members import ASK_INTERVAL_S
from prism_contract.causes import away_error, is_away
from prism_contract.errors import (
    NotFoundError,
    PrismError,
    TooManyCallsError,
    UnauthenticatedError,
)
from prism_contract.limits import project_limit
from prism_contract.names import shorten
from prism_contract.reasons import REPEAT
from prism_contract.tokens import split_token
from prism_daemon_base import loop_turns
from prism_daemon_base.limit_use import LimitUse, of_projects
from prism_daemon_base.tokens import is_token

#: Whether `admit_large` has charged the current request to a project, which then remains its payer.
_is_admitted: Final = ContextVar("is_admitted", default=False)
#: Ids are random, so nobody can guess the id of another sandbox. Names can be guessed.
_SANDBOX_ID: Final = re.compile(r"sb-[0-9a-f]{20}")
#: An id as clients of the gateway know it. Without the project, the gateway could not find it.
_PUBLIC_ID: Final = re.compile(r"(?:([a-z0-9][a-z0-9-]{0,62})-)?(sb-[0-9a-f]{20})")
_GONE: Final = frozenset(
    {
        pb.SANDBOX_STATE_FAILED,
        pb.SANDBOX_STATE_LOST,
        pb.SANDBOX_STATE_DELETING,
        pb.SANDBOX_STATE_DELETED,
    }
)
#: Timeout of the readiness check, and of each background attempt to connect to the cluster.
_READY_TIMEOUT_S: Final = 2.0
#: How long the gateway caches whether the cluster needs tokens.
_POLICY_TTL_S: Final = 0.5
#: Maximum number of cached connections for clients.
_CLIENTS_MAX: Final = 200
Result = TypeVar("Result")


class Cluster:
    """The connections to the cluster: one for the gateway, and one for each token of a client.

    Args:
        config: Where the cluster is, and the gateway's own token.
        requests_max: Maximum number of HTTP requests in progress. Each connection can have one.

    Attributes:
        own: The gateway's own connection. It is for requests that have no API key, but prove in
            another way that they may use a sandbox.
    """

    def __init__(self, config: ClientConfig, requests_max: int = 10_000) -> None:
        self._requests_max = requests_max
        #: Requests in progress, by token or by project, and their sum.
        self._requests: Counter[str] = Counter()
        self._request_count = 0
        self.own = Connection(config)
        self._config = config
        #: Calls in progress keep the channel of an evicted connection open until they have ended.
        self._clients: LRUCache[str, Connection] = LRUCache(_CLIENTS_MAX)
        self._projects: LRUCache[str, Connection] = LRUCache(_CLIENTS_MAX)
        self._needs_tokens = True
        #: Monotonic time at which the cluster was asked whether it needs tokens.
        self._asked_s = float("-inf")
        self._asking: SharedCalls[None] = SharedCalls()

    async def update_policy(self) -> None:
        """Find out whether the cluster needs tokens. Call this before `connect`.

        Raises:
            PrismError: No control node answers.
        """
        if time.monotonic() - self._asked_s >= _POLICY_TTL_S:
            await self._asking.run(None, self._ask_policy)

    async def _ask_policy(self) -> None:
        now_s = time.monotonic()
        try:
            me = await get_caller(self.own)
        except UnauthenticatedError:  # the gateway itself has no token
            self._needs_tokens = True
        else:
            self._needs_tokens = me.tokens_required
        # A cluster that needs tokens never opens again. So requests need no control node for this.
        self._asked_s = math.inf if self._needs_tokens else now_s

    @property
    def needs_tokens(self) -> bool:
        """Whether the cluster needs tokens, as `update_policy` has found out."""
        return self._needs_tokens

    def connect(self, key: str, project: str = "", region: str = "") -> Connection:
        """Return the connection for the calls of one client, who then pays for the request.

        Args:
            key: The client's API key: a token of the cluster. If the cluster needs no tokens, any
                text is accepted.
            project: Project of the calls; empty means the token's project.
            region: Region that serves the calls; empty means this one.

        Raises:
            UnauthenticatedError: The key is not a token, but the cluster needs one.
        """
        token = key if is_token(key) else ""
        if not token and self._needs_tokens:
            raise UnauthenticatedError(
                "the API key is not a token of this cluster; get one with `prismctl token create`"
            )
        _charge_to(split_token(token)[0] or f"project {project}")
        config = replace(self._config, token=token, project=project, region=region)
        return _cached_connection(self._clients, f"{token} {project} {region}", config)

    @contextmanager
    def charge(self, connection: Connection) -> Iterator[None]:
        """Count a request during the block, so that no client can take all connections.

        It is charged to the token of the client. If the gateway's own connection serves it, it is
        charged to the project of the sandbox.

        Raises:
            TooManyCallsError: The token or the project has too many requests in progress.
        """
        config = connection.config
        is_own = config.token == self._config.token
        # A client can choose the fingerprint of its token freely.
        payer = f"project {config.project}" if is_own else split_token(config.token)[0]
        _charge_to(payer)
        count = self._requests[payer]
        if count and count >= project_limit(self._requests_max, self._request_count - count):
            raise TooManyCallsError(
                f"this {'project' if is_own else 'client'} has {count} requests in progress at "
                "this gateway, which is the limit: close some of them",
                retry_after_s=1.0,
            )
        self._requests[payer] += 1
        self._request_count += 1
        try:
            yield
        finally:
            self._request_count -= 1
            self._requests[payer] -= 1
            if not self._requests[payer]:
                del self._requests[payer]

    def limit_use(self) -> LimitUse:
        """Return the use of the limit of requests. It names no payer, which can be a token."""
        use = of_projects("gateway_requests", self._requests, self._requests_max)
        return use._replace(project="")

    def find(self, public_id: str) -> tuple[Connection, str]:
        """Return the gateway's own connection to the project of a sandbox, and the sandbox's id.

        Args:
            public_id: The id that `public_id` has returned.

        Raises:
            NotFoundError: The text is not a public id.
        """
        project, sandbox_id = split_public_id(public_id)
        return self.in_project(project), sandbox_id

    def in_project(self, project: str) -> Connection:
        """Return the gateway's own connection to a project; empty means the default project."""
        if not project:
            return self.own
        return _cached_connection(self._projects, project, replace(self._config, project=project))

    async def check(self) -> None:
        """Check that a control node answers.

        Raises:
            PrismError: No control node responds.
        """
        await sandboxes.probe(self.own, _READY_TIMEOUT_S)

    async def keep_contact(self) -> None:
        """Stay connected until cancelled, so that an idle gateway learns of new control nodes."""
        while True:
            # Ignore errors here: requests and /readyz report them.
            with suppress(PrismError):
                await self.own.connect(Deadline(_READY_TIMEOUT_S))
            await asyncio.sleep(ASK_INTERVAL_S)

    async def close(self) -> None:
        """Close all connections."""
        for connection in (self.own, *self._clients.values(), *self._projects.values()):
            await connection.close()


async def admit_large(connection: Connection) -> None:
    """Check a client's token before a large message is parsed, and charge its project for that.

    Raises:
        UnauthenticatedError: The token is not valid.
    """
    loop_turns.charge_to(f"project {(await get_caller(connection)).project}")
    _is_admitted.set(True)
    await loop_turns.checkpoint()


def reset_payer() -> None:
    """Begin a request without a payer. The connection's previous request may have had one."""
    loop_turns.payer.set(None)
    _is_admitted.set(False)


def _charge_to(payer: str) -> None:
    if not _is_admitted.get():
        loop_turns.charge_to(payer)


async def may_run_programs(connection: Connection) -> bool:
    """Return whether a client may run programs in the sandboxes of its project."""
    return (await get_caller(connection)).role >= access_pb2.ROLE_USER


def _cached_connection(
    connections: LRUCache[str, Connection], key: str, config: ClientConfig
) -> Connection:
    if (connection := connections.get(key)) is None:
        connection = connections[key] = Connection(config)
    return connection


def public_id(sandbox: pb.Sandbox) -> str:
    """Return the id of a sandbox for clients of the gateway: with its project, if it has one."""
    return f"{sandbox.project}-{sandbox.id}" if sandbox.project else sandbox.id


def is_public_id(text: str) -> bool:
    """Return whether a text has the format of a public id."""
    return _PUBLIC_ID.fullmatch(text) is not None


def split_public_id(text: str) -> tuple[str, str]:
    """Return the project and the id in a public id.

    Raises:
        NotFoundError: The text is not a public id.
    """
    found = _PUBLIC_ID.fullmatch(text)
    if found is None:
        raise _not_found(text)
    return found[1] or "", found[2]


def for_client(connection: Connection, sandbox: pb.Sandbox) -> SandboxRef:
    """Return the reference for calls that the gateway makes on behalf of a client.

    It has the region, but not the record. Clients share the gateway's connections, so a connection
    cannot know which recoveries a client has seen. Only the client's own header can say that.
    """
    return SandboxRef(connection.to(sandbox), sandbox.id)


async def get_sandbox(
    connection: Connection, sandbox_id: str, *, with_usage: bool = False, may_be_away: bool = False
) -> pb.Sandbox:
    """Return a sandbox that runs, or can run again.

    Args:
        connection: A connection to its project.
        sandbox_id: The sandbox's id, or its public id.
        with_usage: Also return its resource usage.
        may_be_away: Also return a sandbox that waits for its lost node.

    Raises:
        NotFoundError: There is no such sandbox, or it has ended.
        NodeUnreachableError: It waits for its lost node.
    """
    sandbox_id = split_public_id(sandbox_id)[1]
    sandbox = await sandboxes.get(SandboxRef(connection, sandbox_id), with_usage=with_usage)
    if sandbox.id != sandbox_id:
        raise _not_found(sandbox_id)
    if has_ended(sandbox) or (sandbox.state in _GONE and not may_be_away):
        raise not_running(sandbox)
    return sandbox


def has_ended(sandbox: pb.Sandbox) -> bool:
    """Return whether a sandbox cannot run again."""
    return sandbox.state in _GONE and not is_away(state_name(sandbox.state), sandbox.reason)


async def get_after_move(connection: Connection, sandbox_id: str) -> pb.Sandbox:
    """Like `get_sandbox`, but wait while `is_moving`. For calls that depend on the state."""
    while is_moving(sandbox := await get_sandbox(connection, sandbox_id)):
        await wait_until(
            connection, sandbox, READY, waits_for_node=True, is_enough=lambda it: not is_moving(it)
        )
    return sandbox


def not_running(sandbox: pb.Sandbox) -> PrismError:
    """Return the error with which E2B's API says that a sandbox does not run, with the cause."""
    condition = condition_of(sandbox)
    if is_away(condition.state, condition.reason) or condition.retry == REPEAT:
        return away_error(sandbox.id, condition.state, condition.cause)
    error = _not_found(sandbox.id)
    if sandbox.state not in _GONE:
        error.message = f"a running {error.message}"
    return condition.explain(error)


def find_away_error(error: PrismError) -> PrismError | None:
    """If a call has failed because its sandbox waits for its lost node, return `away_error`."""
    if error.metadata.get("state") == "LOST" and is_away("LOST", error.cause):
        return away_error(error.metadata.get("sandbox", ""), "LOST", error.cause)
    return None


def check_id(sandbox_id: str) -> None:
    """Check that a text is the id of a sandbox, not its name or the beginning of its id.

    Raises:
        NotFoundError: The text is not an id.
    """
    if not _SANDBOX_ID.fullmatch(sandbox_id):
        raise _not_found(sandbox_id)


def _not_found(sandbox_id: str) -> NotFoundError:
    # E2B's SDKs look for the words "was not found".
    return NotFoundError(f"sandbox {shorten(sandbox_id)} was not found")


class SharedCalls(Generic[Result]):
    """Merges concurrent calls with the same key into one call (single flight).

    Otherwise, when a cache entry expires, all requests to a busy port would refresh it at the same
    time.
    """

    def __init__(self) -> None:
        self._running: dict[Hashable, asyncio.Task[Result]] = {}

    async def run(self, key: Hashable, call: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """Return the result of a call, or raise its error.

        Args:
            key: Identifies the call.
            call: Is called if no call with this key is in progress.
        """
        task = self._running.get(key)
        if task is None:
            task = self._running[key] = asyncio.get_running_loop().create_task(call())

            def forget(done: asyncio.Task[Result]) -> None:
                del self._running[key]
                if not done.cancelled():
                    # Retrieve the exception, because all waiting clients may have disconnected.
                    done.exception()

            task.add_done_callback(forget)
        # Other requests wait for the call too, so it is not cancelled with this request.
        return await asyncio.shield(task)
