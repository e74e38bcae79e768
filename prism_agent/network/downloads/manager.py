"""The sandboxes of this node that share downloads, and their recordings."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncGenerator, Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec
from prism.agent.v1 import downloads_pb2 as pb
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.store import ImageStore
from prism_agent.network.connection_log import ConnectionLogs
from prism_agent.network.downloads.cluster import Cluster
from prism_agent.network.downloads.recording import FetchVersion, Recording
from prism_agent.network.downloads.responses import (
    CachedResponse,
    ResponseCache,
    ResponseFailedError,
)
from prism_agent.network.downloads.rules import SecretFinder
from prism_agent.network.downloads.serving import (
    IDLE_TIMEOUT_S,
    DownloadingSandbox,
    Request,
    RequestContext,
)
from prism_agent.network.policy import Policy
from prism_agent.network.proxy.control_channel import Note
from prism_agent.network.proxy.headers import HTTP_PORT, HTTPS_PORT
from prism_agent.network.proxy.store_link import Link
from prism_agent.network.proxy.trust import CERTIFICATES
from prism_agent.secret_store import SecretStore
from prism_contract.downloads import Downloads, Mode, owned_downloads
from prism_contract.errors import NotFoundError, PermissionDeniedError, PrismError
from prism_contract.image_names import project_of_owner, split_owner
from prism_daemon_base.recording_gaps import Gap

logger = logging.getLogger(__name__)

#: Time between two saves of a recording while its sandboxes run. Each syncs the disk.
_SAVE_EVERY_S: Final = 30.0
#: Pause after a failed attempt to save a recording.
_RETRY_S: Final = 1.0
#: The end of a sandbox waits this long for the save of its recording.
_FINAL_SAVE_TIMEOUT_S: Final = 120.0
#: After these errors, retrying a save is useless until somebody frees space.
_NO_SPACE_REASONS: Final = frozenset({"QUOTA_EXCEEDED", "IMAGE_DISK_FULL"})
_UNTRUSTED_PROXY_HINT: Final = (
    "a program has ended TLS without a request: if it does not trust the node's proxy, let "
    f"it use the authorities in {CERTIFICATES}, which SSL_CERT_FILE names"
)


@dataclass(slots=True)
class _Saving:
    """The state of the background task that saves one recording."""

    #: The id of the last sandbox that has recorded.
    sandbox_id: str
    #: Set while a sandbox waits for a save.
    is_urgent: asyncio.Event = field(default_factory=asyncio.Event)
    #: Set after the next attempt to save, and then replaced by a new event.
    has_tried: asyncio.Event = field(default_factory=asyncio.Event)


class DownloadManager:
    """Serves the proxy and other nodes from the store of responses, and saves recordings.

    Args:
        answers: The responses of this node.
        images: Stores the versions of recordings.
        fetch: Gets versions from other nodes.
        cluster: Calls the leader and other nodes.
        secrets: The secrets of the sandboxes, which must not be stored.
        logs: The logs of the sandboxes' connections.
    """

    def __init__(
        self,
        answers: ResponseCache,
        images: ImageStore,
        fetch: FetchVersion,
        cluster: Cluster,
        secrets: SecretStore,
        logs: ConnectionLogs,
    ) -> None:
        self._answers = answers
        self._cluster = cluster
        self._new_recording = partial(Recording, images, answers, fetch)
        self._shared = RequestContext(
            answers=answers,
            cluster=cluster,
            secrets=secrets,
            logs=logs,
            start=self._start,
            on_complete=self._add_to_recording,
            on_gap=self._add_gap,
        )
        self._users: dict[str, DownloadingSandbox] = {}
        #: The recordings that sandboxes use, or that have unsaved responses, by scope.
        self._recordings: dict[str, Recording] = {}
        self._saving: dict[str, _Saving] = {}
        self._work = asyncio.Queue[Callable[[], Coroutine[None, None, None]]]()
        self._is_running = False
        self._is_recovered = asyncio.Event()
        #: Called when `describe_unsaved` may have a new entry.
        self.on_unsaved: Callable[[], None] = lambda: None

    async def run(self) -> None:
        """Run the background tasks that outlive a request, until cancelled."""
        try:
            self._is_running = True
            async with asyncio.TaskGroup() as group:
                for answer in await self._answers.recover():
                    with self._answers.holding(answer):
                        self._add_to_recording(answer)
                self._is_recovered.set()
                while True:
                    group.create_task(_run_ignoring_errors(await self._work.get()))
        finally:
            self._is_running = False
            await self._cluster.close()

    def _start(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        self._work.put_nowait(work)

    def images_in_use(self) -> set[str]:
        """Return the digests of the recording versions that must not be garbage collected."""
        return {it.digest for each in self._recordings.values() for it in each.versions or ()}

    def describe_unsaved(self) -> list[str]:
        """Describe the recordings that have unsaved responses from sandboxes that have ended."""
        return [
            f"the last answers of recording {scope.rpartition(':')[2]}"
            for scope, each in self._recordings.items()
            if each.unsaved and self._find_recording_sandbox(each) is None
        ]

    # ── sandboxes ──

    def add(self, sandbox_id: str, spec: sandbox_pb2.SandboxSpec) -> None:
        """Start serving a sandbox."""
        downloads = owned_downloads(spec.downloads)
        recording = self._recording(downloads.scope) if downloads.recording else None
        self._users[sandbox_id] = DownloadingSandbox(sandbox_id, downloads, spec, recording)
        if downloads.mode is Mode.RECORD:  # the recording exists even if it downloads nothing
            self._save_soon(downloads.scope, sandbox_id)

    async def remove(self, sandbox_id: str) -> None:
        """Stop serving a sandbox. Return when all of its downloads are saved in its recording."""
        if (user := self._users.get(sandbox_id)) is None:
            return
        scope = user.downloads.scope
        recording = user.recording
        if user.downloads.mode is Mode.RECORD and recording is not None and self._is_running:
            # Log unfinished requests now. The proxy is another process, and may close their links
            # only after the save.
            for request in list(user.unfinished):
                request.log_interruption()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_FINAL_SAVE_TIMEOUT_S):
                    await self._is_recovered.wait()
                    await self._add_other_ports(user)
                    await self._wait_until_saved(scope, recording)
                    # Otherwise an agent that is killed now would save the responses again.
                    await self._answers.commit_drops()
            if recording.unsaved and (problem := self._shared.problems.get(scope)):
                entry = user.entry("", 0)
                entry.detail = f"not recorded: the last answers, because {problem}"
                self._shared.logs.add(sandbox_id, entry)
        self._users.pop(sandbox_id, None)
        if recording is not None and recording.unsaved:
            self.on_unsaved()
        self._forget_if_unused(scope)

    async def _add_other_ports(self, user: DownloadingSandbox) -> None:
        """Add gaps for the connections of a sandbox that have not passed the proxy."""
        tcp = sandbox_pb2.CONNECTION_PROTOCOL_TCP
        udp = sandbox_pb2.CONNECTION_PROTOCOL_UDP
        project = project_of_owner(user.downloads.owner)
        with contextlib.suppress(OSError):
            for it in (await self._shared.logs.read(user.sandbox_id, project=project)).connections:
                is_other = it.protocol == tcp and it.port not in (HTTP_PORT, HTTPS_PORT)
                if it.received_bytes and (is_other or it.protocol == udp):
                    why = "only the TCP ports 80 and 443 are recorded"
                    self._add_gap(user, Gap(f"{it.name or it.address}:{it.port}: {why}"))

    async def _wait_until_saved(self, scope: str, recording: Recording) -> None:
        keys = set(recording.unsaved)
        gaps = set(recording.unsaved_gaps)
        while (saving := self._saving.get(scope)) is not None and (
            not recording.versions
            or not keys.isdisjoint(recording.unsaved)
            or gaps & recording.unsaved_gaps
        ):
            saving.is_urgent.set()
            await saving.has_tried.wait()
            if scope in self._shared.problems:
                return

    async def serve(
        self, sandbox_id: str, policy: Policy, host: str, port: int, end: socket.socket
    ) -> None:
        """Serve one link of the proxy, for a host that the policy of a sandbox allows."""
        with contextlib.suppress(OSError), end:
            await self._is_recovered.wait()
            if (user := self._users.get(sandbox_id)) is None:
                return
            async with user.slots:
                with await Link.open(socket.socket(fileno=end.detach())) as proxy:
                    await _run_ignoring_errors(
                        Request(self._shared, user, policy, host, port, proxy).serve
                    )

    def note(self, note: Note) -> None:
        """Log a note of the proxy: a request was not recorded, or a program rejected TLS."""
        if (user := self._users.get(note.sandbox_id)) is None:
            return
        if note.target:
            entry = user.missing(self._shared.secrets, note)
            self._add_gap(user, Gap(f"{note.host}: {note.why}"))
        else:
            entry = user.entry(note.host, note.port)
            entry.detail = _UNTRUSTED_PROXY_HINT
            if note.is_refused:
                entry.result = sandbox_pb2.CONNECTION_RESULT_REFUSED
                entry.rule = ""
                entry.allow_option = "--downloads direct"
        self._shared.logs.add(note.sandbox_id, entry)

    # ── other nodes ──

    async def read_answer(self, ticket: str) -> AsyncGenerator[bytes, None]:
        """Yield the head of a response, and then its body.

        Raises:
            NotFoundError: This node does not have the response, or cannot complete it.
        """
        if (answer := self._answers.by_ticket(ticket)) is not None:
            with contextlib.suppress(ResponseFailedError), self._answers.holding(answer):
                yield msgspec.json.encode(await answer.wait_for_head(IDLE_TIMEOUT_S))
                async with contextlib.aclosing(answer.read(0, -1, None)) as body:
                    async for data in body:
                        yield data
                return
        raise NotFoundError("this node does not have the answer")

    # ── recordings ──

    async def extend(self, request: pb.ExtendRecordingRequest) -> image_pb2.Image | None:
        """Store a new version of a recording; see `Recording.extend`.

        Raises:
            NotFoundError: No sandbox of this node has the recording.
        """
        owner = split_owner(request.reference)[0]
        name = request.recording
        recording = self._recordings.get(Downloads(Mode.RECORD, name, owner).scope)
        if recording is None:
            raise NotFoundError(f"this node does not record {name}")
        return await recording.extend(request)

    def _recording(self, scope: str) -> Recording:
        if scope not in self._recordings:
            self._recordings[scope] = self._new_recording(
                partial(self._recordings_of_project, scope)
            )
        return self._recordings[scope]

    def _recordings_of_project(self, scope: str) -> list[Recording]:
        owner = split_owner(scope)[0]
        return [each for it, each in self._recordings.items() if split_owner(it)[0] == owner]

    def _add_to_recording(self, answer: CachedResponse) -> None:
        """Add a complete response to its recording, if it is for one."""
        scope = answer.label.scope
        if answer.is_for_recording:
            self._recording(scope).add(answer)
            self._save_soon(scope, answer.label.sandbox_id)

    def _add_gap(self, user: DownloadingSandbox, gap: Gap) -> None:
        """Add a gap, which describes a request that was not recorded, to a sandbox's recording."""
        if user.recording is None or user.downloads.mode is not Mode.RECORD:
            return
        if self._users.get(user.sandbox_id) is not user:  # a request has outlived its sandbox
            return
        # The names of hosts and headers arrive in lower case.
        secrets = SecretFinder(map(str.lower, self._shared.secrets.values(user.spec)))
        if secrets.is_in(gap.text.encode()):
            gap = Gap("a host: the request has a secret")
        if (added := user.recording.add_gap(gap)) is not None:
            self._save_soon(user.downloads.scope, user.sandbox_id)
            # A gap with a key is not urgent, because a retry of the program may fill it.
            if not added.key:
                self._saving[user.downloads.scope].is_urgent.set()

    def _save_soon(self, scope: str, sandbox_id: str) -> None:
        if scope not in self._saving:
            self._saving[scope] = _Saving(sandbox_id)
            self._start(lambda: self._save(scope))

    async def _save(self, scope: str) -> None:
        """Save a recording repeatedly, until it has all responses of this node."""
        recording = self._recordings[scope]
        saving = self._saving[scope]
        try:
            while recording.unsaved or recording.unsaved_gaps or not recording.versions:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_SAVE_EVERY_S if recording.versions else 0):
                        await saving.is_urgent.wait()
                saving.is_urgent.clear()
                if not await self._try_to_save(scope, recording, saving):
                    return
                saving.has_tried.set()
                saving.has_tried = asyncio.Event()
        finally:
            del self._saving[scope]
            # A problem refuses new downloads, and no later attempt would clear it.
            self._shared.problems.pop(scope, None)
            saving.has_tried.set()
            self._forget_if_unused(scope)

    async def _try_to_save(self, scope: str, recording: Recording, saving: _Saving) -> bool:
        """Try to save a recording once. Return False if a retry would be useless."""
        user = self._find_recording_sandbox(recording)
        saving.sandbox_id = user.sandbox_id if user else saving.sandbox_id
        try:
            await recording.load(await self._cluster.save(saving.sandbox_id))
            self._shared.problems.pop(scope, None)
        except PrismError as error:
            logger.warning("cannot save a recording", extra={"scope": scope, "why": error.message})
            if error.reason in _NO_SPACE_REASONS:
                self._shared.problems[scope] = error.message
            # A sandbox may have begun to record during the call.
            is_abandoned = user is None and self._find_recording_sandbox(recording) is None
            if is_abandoned and error.reason in (*_NO_SPACE_REASONS, PermissionDeniedError.reason):
                logger.error("a recording loses %d answers", len(recording.unsaved))
                recording.discard_unsaved(list(recording.unsaved))
                return False
            await asyncio.sleep(_RETRY_S)
        except OSError as error:
            logger.warning("cannot save a recording", extra={"scope": scope, "why": str(error)})
            await asyncio.sleep(_RETRY_S)
        return True

    def _find_recording_sandbox(self, recording: Recording) -> DownloadingSandbox | None:
        users = (it for it in self._users.values() if it.recording is recording)
        return next((it for it in users if it.downloads.mode is Mode.RECORD), None)

    def _forget_if_unused(self, scope: str) -> None:
        """Forget a recording that nobody uses, because its name may be reused for another one."""
        recording = self._recordings.get(scope)
        if scope not in self._saving and all(
            each.recording is not recording for each in self._users.values()
        ):
            self._recordings.pop(scope, None)


async def _run_ignoring_errors(work: Callable[[], Coroutine[None, None, None]]) -> None:
    try:
        await work()
    except (OSError, EOFError, ResponseFailedError):
        pass  # the proxy tries again
    except Exception as error:  # noqa: BLE001  # sandboxes and hosts control the input
        # Log only the type, because the message could contain a secret.
        logger.error("a download has failed: %s", type(error))
