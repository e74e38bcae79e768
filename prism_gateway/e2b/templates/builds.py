"""Runs the builds of templates.

A build runs in a child process of the gateway that has started it. If this gateway ends, the build
ends too. The state is in a record that all gateways can read.
"""

import asyncio
import logging
import time
import uuid
from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated, Any, Final

import msgspec
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.cleanup import complete
from prism_client.aio.connection import Connection
from prism_client.aio.operations.lifecycle import delete_sandbox
from prism_client.aio.options import SandboxOptions
from prism_client.aio.watching import list_sandboxes
from prism_contract.errors import (
    InvalidArgumentError,
    NotFoundError,
    PrismError,
    QueueFullError,
    WrongStateError,
)
from prism_daemon_base.fairness import is_within_share
from prism_gateway.e2b.fields import format_time
from prism_gateway.e2b.templates import records
from prism_gateway.e2b.templates.labels import Details
from prism_gateway.e2b.templates.recipes import Recipe
from prism_gateway.e2b.templates.workers import BuildJob, Message, Workers
from prism_gateway.json_limits import parse_json

logger = logging.getLogger(__name__)

#: Maximum number of builds that run, or wait until the gateway has a process for them.
_RUNNING_MAX: Final = 50
#: How often a gateway writes the record of a running build.
_UPDATE_INTERVAL_S: Final = 2.0
#: After this time without an update of the record, the gateway of a build counts as dead.
_SILENCE_MAX_S: Final = 60.0
#: Maximum number of output lines. The process of the build limits their length.
_LINES_MAX: Final = 10_000
#: Log entries in one response, even if the client asks for more.
_PAGE_MAX: Final = 100
#: Label of the sandboxes of a build.
_BUILD_LABEL: Final = "e2b/build"
#: Time to delete the remaining sandboxes of a build. After that, the cleanup gives up.
_CLEANUP_TIMEOUT_S: Final = 10.0


class Entry(msgspec.Struct, frozen=True):
    """A line of output, as E2B's API describes it."""

    timestamp: str
    message: str
    level: str = "info"


class Reason(msgspec.Struct, frozen=True):
    """Why a build has failed, and the number of the step; "base": not a step of the client."""

    message: str
    step: str = "base"


class Build(msgspec.Struct):
    """A build of a template. Its record contains the JSON of all these attributes.

    Attributes:
        template: Name of the template.
        images: References of the new image: the name with the id of the build, and with each tag.
        details: The sizes of sandboxes, which the label of the image contains.
        id: Id of the build.
        status: "waiting", "building", "ready" or "error".
        entries: The lines of the output.
        reason: Why it failed.
        is_complete: Whether the process of the build has reported its end.
        time_s: When this was written to the record, in seconds since 1970.
    """

    template: str
    images: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    details: Details
    id: str = msgspec.field(default_factory=lambda: str(uuid.uuid4()))
    status: str = "waiting"
    entries: Annotated[list[Entry], msgspec.Meta(max_length=_LINES_MAX)] = []
    reason: Reason | None = None
    is_complete: bool = False
    time_s: float = 0.0

    def to_state(self) -> bytes:
        """Return the state to store in the build's record."""
        self.time_s = time.time()
        return msgspec.json.encode(self)

    @classmethod
    def from_state(cls, build_id: str, state: bytes) -> "Build":
        """Return a build that another gateway may run.

        Raises:
            NotFoundError: The record is damaged. Programs of the client's project can write to it.
        """
        try:
            build: Build = parse_json(state, msgspec.json.Decoder(cls).decode)
        except InvalidArgumentError:
            raise NotFoundError(f"the record of the build {build_id} is damaged") from None
        build.id = build_id
        if build.status == "building" and time.time() - build.time_s > _SILENCE_MAX_S:
            build.fail("the gateway with the build has ended; build again")
        return build

    def receive(self, message: Message) -> None:
        """Apply a message from the build's process."""
        self.is_complete = message.is_ready or bool(message.failure)
        if message.is_ready:
            self.status = "ready"
        elif message.failure:
            self.fail(message.failure, message.step)
        elif len(self.entries) < _LINES_MAX:
            self.entries.append(Entry(format_time(datetime.now(UTC)), message.line))

    def fail(self, reason: str, step: int = 0) -> None:
        """Record why the build has failed, and at which step; 0: not a step of the client."""
        self.reason = Reason(reason, str(step) if step else "base")
        self.status = "error"

    def describe(self, offset: int, limit: int) -> dict[str, Any]:
        """Return the status, and a page of the output."""
        return {
            "templateID": self.template,
            "buildID": self.id,
            "status": self.status,
            "logs": [],
            "logEntries": msgspec.to_builtins(
                self.entries[offset : offset + min(limit, _PAGE_MAX)]
            ),
            **({"reason": msgspec.to_builtins(self.reason)} if self.reason else {}),
        }


class Builds:
    """The builds that this gateway runs.

    Args:
        image: Image for the records of builds.
        workers_max: How many builds have a process at the same time. Others wait.
    """

    def __init__(self, image: str, workers_max: int) -> None:
        self._image = image
        self._workers = Workers(workers_max)
        #: The running builds with their projects, by the ids of their records.
        self._running: dict[str, tuple[str, Build]] = {}
        self._tasks = asyncio.TaskGroup()

    async def run(self) -> None:
        """Run builds until the task is cancelled."""
        async with self._tasks:
            await asyncio.Event().wait()

    async def add(self, connection: Connection, build: Build) -> None:
        """Remember a new build."""
        await records.create_record(
            connection, self._image, build.id, build.template, build.to_state()
        )

    async def find(self, connection: Connection, build_id: str) -> Build:
        """Return a build, also if another gateway runs it.

        Raises:
            NotFoundError: The client's project has no such build, or it ended long ago.
        """
        record = await records.find_record(connection, build_id)
        if record.id in self._running:
            return self._running[record.id][1]
        return Build.from_state(build_id, await records.read_state(connection, record))

    async def start(
        self,
        connection: Connection,
        build: Build,
        recipe: Recipe,
        options: SandboxOptions,
    ) -> None:
        """Start a build. It continues after the request.

        Raises:
            WrongStateError: It was started already.
            QueueFullError: There are too many builds.
        """
        record = await records.find_record(connection, build.id)
        project_count = sum(project == record.project for project, _ in self._running.values())
        if not is_within_share(project_count, len(self._running), _RUNNING_MAX):
            raise QueueFullError("too many builds run at this gateway", retry_after_s=30.0)
        if record.id in self._running:
            raise WrongStateError("the build was started already")
        # Register the build before the next await, so that concurrent requests count it.
        self._running[record.id] = record.project, build
        try:
            await records.claim(connection, record)
            build.status = "building"
            # A claimed build must run, because no retry can claim it again.
            with suppress(PrismError):
                await records.write_state(connection, record, build.to_state())
        except BaseException:
            del self._running[record.id]
            raise
        stage_options = {**options, "labels": {_BUILD_LABEL: build.id}}
        job = BuildJob(build.id, build.template, build.images, recipe, stage_options)
        self._tasks.create_task(self._run_and_record(connection, record, build, job))

    async def _run_and_record(
        self, connection: Connection, record: pb.Sandbox, build: Build, job: BuildJob
    ) -> None:
        """Run a build, and write its state to its record, for clients of other gateways."""
        renewed_s = float("-inf")
        try:
            async with asyncio.TaskGroup() as tasks:
                running = tasks.create_task(self._build(connection, record.project, build, job))
                while not running.done():
                    with suppress(PrismError):
                        await records.write_state(connection, record, build.to_state())
                        if time.monotonic() - renewed_s > records.KEPT_S / 4:
                            await records.renew(connection, record)
                            renewed_s = time.monotonic()
                    await asyncio.wait((running,), timeout=_UPDATE_INTERVAL_S)
            await _record_result(connection, record, build)
        finally:
            del self._running[record.id]

    async def _build(
        self, connection: Connection, project: str, build: Build, job: BuildJob
    ) -> None:
        try:
            await self._run_worker(connection, project, build, job)
        except PrismError as error:
            build.fail(error.message)
        except Exception:
            logger.exception("the build of template %s failed", build.template)
            build.fail("internal error; see the log of the gateway")

    async def _run_worker(
        self, connection: Connection, project: str, build: Build, job: BuildJob
    ) -> None:
        try:
            await self._workers.run(project, connection.config, job, build.receive)
        finally:
            # A process that was killed has not deleted its sandboxes.
            if not build.is_complete:
                await complete(lambda: _remove_sandboxes(connection, build.id))


async def _record_result(connection: Connection, record: pb.Sandbox, build: Build) -> None:
    """Write the final state of a build. Retry until other gateways count the build as failed."""
    deadline_s = time.monotonic() + _SILENCE_MAX_S
    while time.monotonic() < deadline_s:
        try:
            with suppress(NotFoundError):
                await records.write_state(connection, record, build.to_state())
                await records.renew(connection, record, records.KEPT_AFTER_S)
        except PrismError:
            await asyncio.sleep(_UPDATE_INTERVAL_S)
        else:
            return


async def _remove_sandboxes(connection: Connection, build_id: str) -> None:
    """Delete the sandboxes of a build whose process was killed."""
    request = pb.ListSandboxesRequest(label_selector={_BUILD_LABEL: build_id})
    with suppress(PrismError, TimeoutError):
        async with asyncio.timeout(_CLEANUP_TIMEOUT_S):
            found, _ = await list_sandboxes(connection, request)
            for each in found:
                await delete_sandbox(connection, each.id)
