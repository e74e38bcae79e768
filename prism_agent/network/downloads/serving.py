"""Finds the response for a request of the proxy: on this node, on another node, or at its host."""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from typing import Final, NamedTuple

import msgspec
from cachetools import TTLCache
from msgspec.structs import replace
from prism.agent.v1 import downloads_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.network.connection_log import ConnectionLogs
from prism_agent.network.downloads import rules
from prism_agent.network.downloads.archive import NoRecordingError
from prism_agent.network.downloads.cluster import Cluster
from prism_agent.network.downloads.recording import Recording
from prism_agent.network.downloads.responses import (
    CachedResponse,
    NoRoomError,
    ResponseCache,
    ResponseFailedError,
)
from prism_agent.network.policy import Policy
from prism_agent.network.proxy import store_link
from prism_agent.network.proxy.control_channel import Note
from prism_agent.network.proxy.headers import HTTPS_PORT, NOT_RECORDED, RefusedError
from prism_agent.network.proxy.store_link import Head, Link, Lookup
from prism_agent.secret_store import SecretStore
from prism_contract.downloads import Downloads, Mode
from prism_contract.errors import PrismError
from prism_contract.image_names import without_owner
from prism_daemon_base.recording_gaps import Gap

#: If the download of another request makes no progress for this time, a request starts its own:
#: the first one may have stalled, or its sandbox may be paused. pip gives up after 15 seconds.
IDLE_TIMEOUT_S: Final = 8.0
#: If a response could not be stored, its request goes directly to the host for this time.
_BYPASS_S: Final = 60.0
#: How many such requests are remembered. Sandboxes can make any number of them.
_BYPASSED_MAX: Final = 10_000
#: How long to wait for the leader to list the versions of a recording.
_LEADER_TIMEOUT_S: Final = 30.0
#: The pause before the leader is asked again.
_RETRY_S: Final = 0.5
#: The number of attempts to read a response from other nodes before this node downloads it.
_PEER_ATTEMPTS_MAX: Final = 2
#: Maximum retries of one request. Each follows a download on this node that failed before its
#: headers arrived.
_ROUNDS_MAX: Final = 16
#: For this time after a check for new versions, a request that was not recorded fails without
#: another call to the leader.
_VERSION_CHECK_INTERVAL_S: Final = 1.0
#: Maximum concurrent links of one sandbox. Each takes up to 2 MB of the agent's memory.
_LINKS_MAX: Final = 64

_Body = AsyncGenerator[bytes, None]


@dataclass(slots=True)
class DownloadingSandbox:
    """A sandbox that shares downloads."""

    sandbox_id: str
    downloads: Downloads
    spec: pb.SandboxSpec
    recording: Recording | None
    #: When the replaying sandbox last checked for new versions of its recording; None means never.
    versions_checked_s: float | None = None
    slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(_LINKS_MAX))
    #: The requests whose bodies the proxy is still downloading for the recording.
    unfinished: set["Request"] = field(default_factory=set)
    _finder: tuple[list[str], rules.SecretFinder] | None = None

    def finder(self, secrets: SecretStore) -> rules.SecretFinder:
        """Return a finder for the current values of the sandbox's secrets."""
        values = secrets.values(self.spec)
        if self._finder is None or self._finder[0] != values:
            self._finder = values, rules.SecretFinder(values)
        return self._finder[1]

    def entry(self, host: str, port: int) -> pb.Connection:
        """Return an entry for the sandbox's connection log, for an allowed request."""
        return pb.Connection(
            name=host,
            port=port,
            protocol=pb.CONNECTION_PROTOCOL_HTTP,
            result=pb.CONNECTION_RESULT_ALLOWED,
            rule=f"--downloads {without_owner(self.spec.downloads)}",
        )

    def missing(self, secrets: SecretStore, note: Note) -> pb.Connection:
        """Return the log entry for a request that the recording does not have."""
        entry = self.entry(note.host, note.port)
        (path, has_query, _) = note.target.partition(b"?")
        # Omit the query, because it often contains a token.
        shown = "/..." if self.finder(secrets).is_in(path) else path.decode("latin-1")
        scheme = "https" if note.port == HTTPS_PORT else "http"
        entry.url = f"{scheme}://{note.host}{shown}{'?...' if has_query else ''}"
        entry.detail = f"not recorded: {note.why}"
        if self.downloads.mode is Mode.REPLAY:
            entry.result = pb.CONNECTION_RESULT_REFUSED
            entry.rule = ""
        return entry


@dataclass(slots=True)
class RequestContext:
    """The services and the state that all requests on this node share.

    Attributes:
        start: Runs a background task that outlives its request.
        on_complete: Called with each response that was stored.
        on_gap: Called with each request whose response was not stored.
        problems: Why a recording cannot be saved, by scope.
        passed: Why a request bypasses the store for a while, by scope and key.
    """

    answers: ResponseCache
    cluster: Cluster
    secrets: SecretStore
    logs: ConnectionLogs
    start: Callable[[Callable[[], Coroutine[None, None, None]]], None]
    on_complete: Callable[[CachedResponse], None]
    on_gap: Callable[[DownloadingSandbox, Gap], None]
    problems: dict[str, str] = field(default_factory=dict)
    passed: TTLCache[tuple[str, str], str] = field(
        default_factory=lambda: TTLCache(_BYPASSED_MAX, _BYPASS_S)
    )


class _StaleResponse(NamedTuple):
    """A stale response, on this node or on another one. Its host may still revalidate it."""

    head: Head
    body: _Body


class _BypassError(Exception):
    """The request bypasses the store and goes to its host. The text says why."""


class Request:
    """Serves one link of the proxy. `proxy/store_link.py` describes the messages."""

    def __init__(
        self,
        shared: RequestContext,
        user: DownloadingSandbox,
        policy: Policy,
        host: str,
        port: int,
        proxy: Link,
    ) -> None:
        self._shared = shared
        self._answers = shared.answers
        self._user = user
        self._policy = policy
        self._proxy = proxy
        self._host = host
        self._port = port
        self._mode = user.downloads.mode
        self._scope = user.downloads.scope
        self._lookup = Lookup(b"", b"", [])
        self._key = ""
        self._stale: _StaleResponse | None = None
        self._finder = rules.SecretFinder(())

    async def serve(self) -> None:
        """Serve the request. Raises OSError, EOFError or ResponseFailedError if it fails."""
        lookup = await self._proxy.receive()
        if not isinstance(lookup, Lookup):
            return
        self._key = rules.key_of(self._host, self._port, lookup)
        self._lookup = lookup
        try:
            try:
                await self._serve()
            except _BypassError as why:
                if self._mode is not Mode.CACHE:
                    self._log_missing(str(why))
                if self._mode is Mode.REPLAY:
                    name = self._user.downloads.recording
                    raise RefusedError(
                        NOT_RECORDED, f"not in the recording {name}: {why}"
                    ) from None
                await self._proxy.send(store_link.Bypass())
        except RefusedError as error:
            await self._proxy.send(store_link.Refuse(error.status, error.text))

    async def _serve(self) -> None:
        lookup = self._lookup
        recording = self._user.recording
        if lookup.ticket:
            own = self._answers.by_ticket(lookup.ticket)
            if own is not None and (own.label.scope, own.label.key) == (self._scope, self._key):
                await self._follow(own, is_own=True)
                return
        await self._check_secrets()
        if recording is not None and recording.versions is None:
            await self._load()
        for _ in range(_ROUNDS_MAX):
            if await self._find_here() or await self._get():
                return

    async def _check_secrets(self) -> None:
        user = self._user
        try:
            await self._shared.secrets.wait(user.spec)
        except PrismError as error:
            raise RefusedError(503, error.message) from None
        self._finder = user.finder(self._shared.secrets)
        lookup = self._lookup
        if self._finder.is_in(lookup.target, lookup.body, *(value for _, value in lookup.headers)):
            raise _BypassError("the request has a secret")

    async def _load(self, found: downloads_pb2.FindAnswerResponse | None = None) -> None:
        """Use the versions that the leader has named. If that fails, ask it again for a while."""
        recording = self._user.recording
        deadline_s = time.monotonic() + _LEADER_TIMEOUT_S
        while recording is not None:
            try:
                found = found or await self._shared.cluster.find(self._user.sandbox_id)
                await recording.load(found.versions)
                recording.is_incomplete = found.is_incomplete
            except PrismError as error:
                if isinstance(error, NoRecordingError) or time.monotonic() > deadline_s:
                    raise self._unreadable_error(error) from None
                found = None
                await asyncio.sleep(_RETRY_S)
            else:
                return

    def _unreadable_error(self, error: PrismError) -> RefusedError:
        why = f"the node cannot read the recording {self._user.downloads.recording}"
        self._log_missing(f"{why}: {error.message}", is_refused=True)
        return RefusedError(503, f"{why}: {error.message}")

    # ── cache hits on this node ──

    async def _find_here(self) -> bool:
        """Send a response that this node has or is downloading. Return whether there is one."""
        recording = self._user.recording
        if recording is not None and (recorded := recording.find(self._key)):
            try:
                await self._send(recorded.head, partial(recording.read, recorded))
            except PrismError as error:
                recording.versions = None  # newer versions may have replaced them
                raise self._unreadable_error(error) from None
            return True
        unsaved = None if recording is None else recording.unsaved.get(self._key)
        if unsaved is not None and await self._follow(unsaved):
            return True
        while (answer := self._answers.find(self._scope, self._key)) is not None:
            # A response that is still being downloaded is always fresh.
            if answer.is_complete and answer.head and not self._is_fresh(answer.head):
                return False
            if await self._follow(answer):
                return True
        return False

    def _is_fresh(self, head: Head) -> bool:
        return self._mode is not Mode.CACHE or rules.is_fresh(head, self._lookup.age_s_max)

    def _may_receive(self, head: Head) -> bool:
        return not head.address or self._policy.may_reach(head.address, self._port)

    async def _follow(
        self, answer: CachedResponse, *, is_own: bool = False, is_patient: bool = False
    ) -> bool:
        """Send a response as it arrives. Return False if it failed before its head arrived."""
        is_patient = is_patient or is_own or self._lookup.is_patient
        idle_timeout_s = None if is_patient else IDLE_TIMEOUT_S
        head = None
        with self._answers.holding(answer):
            try:
                head = await answer.wait_for_head(idle_timeout_s)
                await self._send(
                    head, partial(answer.read, idle_timeout_s=idle_timeout_s), is_own=is_own
                )
            except ResponseFailedError:
                self._answers.drop(answer)
                if head is not None or is_own:
                    raise
                if answer.is_uncacheable and self._mode is Mode.CACHE:
                    raise _BypassError from None
        return head is not None

    async def _find_head_of_get(self) -> bool:
        """Respond to HEAD from a recorded GET. Return whether there is one.

        uv sends HEAD only for the first file that it needs, and the order of its files is random.
        """
        recording = self._user.recording
        if recording is None or self._lookup.method != b"HEAD":
            return False
        key = rules.key_of(self._host, self._port, replace(self._lookup, method=b"GET"))
        if (recorded := recording.find(key)) is None:
            return False
        head = recorded.head
        headers = [*head.headers, ("content-length", str(recorded.size))]
        await self._send(replace(head, headers=headers), partial(recording.read, recorded))
        return True

    async def _send(
        self, head: Head, read: Callable[[int, int], _Body], *, is_own: bool = False
    ) -> None:
        if not self._may_receive(head):
            raise _BypassError(f"the sandbox may not reach {head.address}, which has answered")
        await self._proxy.send(store_link.Found(head))
        wanted = await self._proxy.receive()
        sent_bytes = 0
        if not isinstance(wanted, store_link.Read) or wanted.start < 0:
            return
        async with contextlib.aclosing(read(wanted.start, wanted.end)) as body:
            async for data in body:
                await self._proxy.send(data)
                sent_bytes += len(data)
        if not is_own:
            entry = self._user.entry(self._host, self._port)
            entry.cached_bytes = sent_bytes
            self._shared.logs.add(self._user.sandbox_id, entry)
        await self._proxy.send(store_link.End())

    # ── cache misses ──

    async def _get(self) -> bool:
        """Get the response from another node or the host. Return whether the request is done."""
        if self._mode is Mode.REPLAY:
            await self._check_for_new_versions()
            if not (await self._find_here() or await self._find_head_of_get()):
                if self._user.recording is not None and self._user.recording.is_incomplete:
                    raise _BypassError(
                        "a part of it is on a lost node: see `prismctl recording ls`"
                    )
                raise _BypassError("no sandbox has recorded this request")
            return True
        why = self._shared.passed.get((self._scope, self._key))
        if why is not None or (self._mode is Mode.CACHE and self._lookup.is_partial):
            raise _BypassError(why or "")
        if problem := self._shared.problems.get(self._scope):
            raise self._not_saved_error(problem)
        stale = self._answers.find(self._scope, self._key)
        async with contextlib.AsyncExitStack() as stack:
            if stale is not None:
                stack.enter_context(self._answers.holding(stale))
                self._stale = (
                    _StaleResponse(stale.head, stale.read(0, -1, None)) if stale.head else None
                )
            answer = self._answers.begin(self._scope, self._key, self._user.sandbox_id)
            stack.enter_context(self._answers.holding(answer))
            is_copied = False
            try:
                is_copied = await self._copy(answer, stale.label.ticket if stale else "", stack)
                recording = self._user.recording
                if not is_copied:
                    if recording is not None and recording.find(self._key):
                        return False
                    await self._download(answer)
                    return True
            finally:
                if not is_copied:
                    self._answers.fail(answer)
                    if stale is not None and answer.is_uncacheable:
                        self._answers.drop(stale)
            return await self._follow(answer, is_patient=True)  # the copy has its own timeout

    async def _check_for_new_versions(self) -> None:
        user = self._user
        cluster = self._shared.cluster
        if (
            user.versions_checked_s is None
            or time.monotonic() > user.versions_checked_s + _VERSION_CHECK_INTERVAL_S
        ):
            with contextlib.suppress(PrismError):
                ask = cluster.settle if user.versions_checked_s is None else cluster.find
                await self._load(await ask(user.sandbox_id))
                user.versions_checked_s = time.monotonic()

    async def _copy(
        self, answer: CachedResponse, failed: str, stack: contextlib.AsyncExitStack
    ) -> bool:
        """Begin to read a response from another node. Return False if none has a fresh one.

        Args:
            answer: Receives the head and the body.
            failed: The ticket of this node's stale response, or empty if there is none.
            stack: Later closes the body of a stale response, which the host may still revalidate.
        """
        cluster = self._shared.cluster
        recording = self._user.recording
        ticket = answer.label.ticket
        for attempt in range(_PEER_ATTEMPTS_MAX):
            try:
                found = await cluster.find(self._user.sandbox_id, self._key, ticket, failed)
            except PrismError:
                return False
            await self._load(found)
            if not found.ticket or (recording is not None and recording.find(self._key)):
                return False
            # The other node waits only `IDLE_TIMEOUT_S` for the head, so it fails first.
            body = cluster.read(found, 2 * IDLE_TIMEOUT_S)
            failed = found.ticket
            with contextlib.suppress(ResponseFailedError, msgspec.MsgspecError, NoRoomError):
                head = msgspec.json.decode(await anext(body, b""), type=Head)
                if not rules.is_plausible(head):
                    raise ResponseFailedError
                # After the first attempt, the response is newer than this request, so it is fresh.
                if attempt or self._is_fresh(head):
                    await self._answers.start(answer, head)
                    self._answers.acquire(answer)
                    self._shared.start(partial(self._copy_body, answer, body))
                    return True
                if self._stale is None or rules.conditions(self._stale.head) != rules.conditions(
                    head
                ):
                    self._stale = _StaleResponse(head, body)
            stack.push_async_callback(body.aclose)
        return False

    async def _copy_body(self, answer: CachedResponse, body: _Body) -> None:
        try:
            await self._store(answer, body)
        except NoRoomError:
            if self._mode is Mode.CACHE:  # another copy would fail at the same point
                self._bypass_for_a_while("")
        finally:
            self._answers.fail(answer)
            self._answers.release(answer)

    async def _store(self, answer: CachedResponse, body: _Body) -> None:
        async with contextlib.aclosing(body):
            async for data in body:
                await self._answers.write(answer, data)
        if answer.head is None or answer.head.size not in (-1, answer.size_bytes):
            raise ResponseFailedError
        await self._answers.finish(answer)
        self._shared.on_complete(answer)

    async def _download(self, answer: CachedResponse) -> None:
        """Let the proxy download a response, and store it."""
        known = self._stale if self._stale and self._may_receive(self._stale.head) else None
        await self._proxy.send(
            store_link.Download([] if known is None else rules.conditions(known.head))
        )
        head = await self._proxy.receive()
        start = await self._proxy.receive()
        if not isinstance(head, Head) or not isinstance(start, bytes):
            raise EOFError
        body = self._receive(start)
        if self._mode is Mode.RECORD:
            self._user.unfinished.add(self)
        try:
            stored = self._check(head, start, known.head if known else None)
            if head.status == 304 and known is not None:
                body = known.body
            await self._answers.start(answer, stored)
            await self._proxy.send(store_link.Accepted(answer.label.ticket))
            await self._store(answer, body)
        except (_BypassError, NoRoomError) as error:
            answer.is_uncacheable = True
            is_full = isinstance(error, NoRoomError)
            if is_full and self._mode is Mode.RECORD:
                raise self._not_saved_error(
                    "the node has no room: raise its --store-disk"
                ) from None
            # Do not remember other errors of the host: they may be temporary.
            if head.status == 200 or answer.head is not None:
                self._bypass_for_a_while(str(error))
            raise _BypassError(str(error)) from None
        except (OSError, EOFError):
            self.log_interruption()
            raise
        finally:
            self._user.unfinished.discard(self)

    def _bypass_for_a_while(self, why: str) -> None:
        """Let the next requests with this key go directly to the host."""
        self._shared.passed[self._scope, self._key] = why

    def log_interruption(self) -> None:
        """Add a gap to the recording if the download is unfinished. A second call does nothing.

        A program that reads only the beginning of a response succeeds now, but would fail in a
        replay.
        """
        if self in self._user.unfinished:
            self._user.unfinished.remove(self)
            self._log_missing("the download was interrupted")

    def _check(self, head: Head, start: bytes, known: Head | None) -> Head:
        """Return the head to store. Raises a _BypassError."""
        texts = (f"{name}: {value}".encode("latin-1") for name, value in head.headers)
        if self._finder.is_in(start, *texts):
            raise _BypassError("the answer has a secret")
        if self._finder and head.get("content-encoding") not in ("", "identity"):
            raise _BypassError("the answer is compressed, and could have a secret")
        needs_rule = self._policy.needs_rule(ip_address(head.address))
        head = replace(head, address=head.address if needs_rule else "")
        if self._mode is Mode.RECORD:
            stored = rules.for_recording(head)
        elif head.status == 304 and known is not None:
            stored = rules.apply_304(known, head)
        else:
            stored = rules.for_cache(head)
        if stored is None and head.status == 200:
            raise _BypassError("the answer is a stream of events, or its headers are too large")
        if stored is None:
            raise _BypassError(f"the host has answered with {head.status}")
        return stored

    async def _receive(self, start: bytes) -> _Body:
        """Yield the body that the proxy sends. No part of a secret is yielded."""
        data = start
        while True:
            end = max(0, len(data) - self._finder.overlap_bytes)
            yield data[:end]
            more = await self._proxy.receive()
            if not isinstance(more, bytes):
                yield data[end:]
                return
            data = data[end:] + more
            if self._finder.is_in(data):
                raise _BypassError("the answer has a secret")

    def _not_saved_error(self, problem: str) -> RefusedError:
        text = f"the recording {self._user.downloads.recording} cannot grow: {problem}"
        self._log_missing(text, is_refused=True)
        return RefusedError(507, text)

    def _log_missing(self, why: str, *, is_refused: bool = False) -> None:
        note = Note(self._user.sandbox_id, self._host, self._port, self._lookup.target, why)
        entry = self._user.missing(self._shared.secrets, note)
        if is_refused:
            entry.result = pb.CONNECTION_RESULT_REFUSED
        else:
            self._shared.on_gap(self._user, Gap(f"{self._host}: {why}", self._key))
        self._shared.logs.add(self._user.sandbox_id, entry)
