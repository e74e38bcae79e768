"""A connection to a cluster, for many sandboxes."""

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from os import PathLike
from typing import Literal, cast

from prism.sandbox.v1 import sandbox_pb2 as pb
from typing_extensions import Unpack

from prism_client.aio.batches import BatchedIterator
from prism_client.aio.building.build import BuildOptions, build_image
from prism_client.aio.cleanup import complete
from prism_client.aio.composing.binds import ServiceBinds
from prism_client.aio.composing.start import start_project
from prism_client.aio.connection import Connection
from prism_client.aio.grading import Submission, start_grader
from prism_client.aio.histories import AsyncHistories, AsyncStep, read_history
from prism_client.aio.models import RegionInfo, SandboxEvent, SandboxInfo
from prism_client.aio.opening import awaitable_context_manager
from prism_client.aio.operations.batches import create_copies, delete_all
from prism_client.aio.operations.events import follow
from prism_client.aio.operations.images import new_request
from prism_client.aio.operations.lifecycle import create_sandbox
from prism_client.aio.operations.regions import describe_unreachable, list_everywhere, list_regions
from prism_client.aio.operations.sandboxes import find_sandbox
from prism_client.aio.options import SandboxOptions, StageOptions, start_timeout_s
from prism_client.aio.recordings import AsyncRecordings
from prism_client.aio.rollouts import ATTEMPTS, Scoring
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.aio.secrets import AsyncSecrets
from prism_client.aio.stored import AsyncImages, AsyncSnapshots
from prism_client.aio.volumes import AsyncVolumes
from prism_client.aio.watching import list_sandboxes
from prism_client.arguments import check_list, check_text, check_texts, to_seconds
from prism_client.compose.copies import check_writable_binds, refuse_writable_binds
from prism_client.compose.reader import read_project
from prism_client.config import load_config
from prism_client.errors import ClientError, IncompleteListError
from prism_client.hints import HintsMixin
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)


class AsyncPrism(HintsMixin):
    """A connection to a cluster, for any number of sandboxes at the same time.

    Example:
        async with AsyncPrism("10.0.0.1:8008,10.0.0.2:8008") as prism:
            sandboxes = await prism.create_many(100, "python:3.12-slim")

    Args:
        api: Addresses of control nodes as HOST:PORT, separated by commas. Default: PRISM_API, then
            the context file of prismctl, then 127.0.0.1:8008.
        request_timeout: Timeout for each call, and for each wait for a sandbox, in seconds or such
            as "1m". Default: 30 seconds, and ten minutes for calls on a sandbox.
        token: The access token, if the cluster needs tokens. Default: PRISM_TOKEN, then the token
            that `prismctl login` has stored.
        project: Project of the sandboxes. Default: PRISM_PROJECT, then the token's project.
        region: Region of the sandboxes. Default: PRISM_REGION, then the cluster's region.

    Attributes:
        volumes: The volumes of the cluster.
        recordings: The recordings of downloads.
        secrets: The secrets of the project.
        snapshots: The snapshots of the cluster.
        histories: The histories of sandboxes, also of deleted ones.
        images: The images on its nodes.

    Raises:
        ClientError: The settings are invalid.
    """

    def __init__(
        self,
        api: str | None = None,
        *,
        request_timeout: float | str | None = None,
        token: str | None = None,
        project: str | None = None,
        region: str | None = None,
    ) -> None:
        timeout_s = (
            None if request_timeout is None else to_seconds("request_timeout", request_timeout)
        )
        self._connection = Connection(load_config(api, timeout_s, token, project, region))
        self.volumes = AsyncVolumes(self._connection)
        self.recordings = AsyncRecordings(self._connection)
        self.secrets = AsyncSecrets(self._connection)
        self.snapshots = AsyncSnapshots(self._connection)
        self.histories = AsyncHistories(self._connection)
        self.images = AsyncImages(self._connection)

    async def __aenter__(self) -> "AsyncPrism":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connection. The sandboxes stay."""
        await self._connection.close()

    @awaitable_context_manager
    async def create(self, image: str = "host", **options: Unpack[SandboxOptions]) -> AsyncSandbox:
        """Create a sandbox, as `AsyncSandbox.create` does."""
        return AsyncSandbox(*await create_sandbox(self._connection, image, options))

    @awaitable_context_manager
    async def create_grader(
        self, submission: Submission, **options: Unpack[SandboxOptions]
    ) -> AsyncSandbox:
        """Create a sandbox for tests: from the task's snapshot, with the files of a submission.

        The new sandbox gets nothing else from the model's sandbox. Unless options say otherwise, it
        has no network, downloads, volumes or secrets, even if the snapshot has them. If the model's
        sandbox has a history, the grader gets one too, and outlives its node.

        Args:
            submission: The result of `Sandbox.submission`.
            options: As for `create`, such as `mounts` for hidden tests. Submitted changes below a
                mount are left out.

        Raises:
            SubmissionError: The files cannot be written. No sandbox remains.
            NotFoundError: The task's snapshot was removed.
            WrongStateError: Another snapshot has its name now; the reason is SNAPSHOT_REPLACED.
        """
        return AsyncSandbox(*await start_grader(self._connection, submission, options))

    async def rollout(
        self,
        play: Callable[[AsyncSandbox], Awaitable[float]],
        image: str = "host",
        *,
        metadata: Mapping[str, str] | None = None,
        attempts: int = ATTEMPTS,
        **options: Unpack[SandboxOptions],
    ) -> float:
        """Let a model work in a new sandbox, delete the sandbox, and return the reward.

        After a fault of the cluster, `play` runs again in another sandbox, with reserved CPU time
        if a busy node has caused a timeout. An error that the model has caused is a reward of 0.

        Args:
            play: Gets the sandbox, and returns the reward. Each call must begin a new conversation.
            image: As for `create`.
            metadata: Stored with the reward, if the sandbox has a history.
            attempts: After this number of faults, the last one is raised.
            options: As for `create`. Only the sandbox of the first attempt gets a `name`.

        Raises:
            PrismError: Your request is wrong, the task does not start, or no attempt is left.
        """

        async def create(more: SandboxOptions) -> AsyncSandbox:
            merged: SandboxOptions = {**options, **more}
            return await self.create(image, **merged)

        scoring = Scoring(
            create=create,
            work=play,
            attempts=attempts,
            metadata=metadata,
        )
        return await scoring.run()

    async def grade(
        self,
        check: Callable[[AsyncSandbox], Awaitable[float]],
        source: Submission | str = "host",
        *,
        metadata: Mapping[str, str] | None = None,
        attempts: int = ATTEMPTS,
        **options: Unpack[SandboxOptions],
    ) -> float:
        """Test a finished answer of a model in a new sandbox, and return the reward.

        This works as `rollout` does. A fault repeats only `check`, and not the model's work.

        Args:
            check: Gets the sandbox, and returns the reward. It must not ask the model.
            source: A submission, as for `create_grader`, or an image.
            metadata: As for `rollout`. Nothing is stored for a submission: its rollout does that.
            attempts: As for `rollout`.
            options: As for `rollout`.
        """

        async def create(more: SandboxOptions) -> AsyncSandbox:
            merged: SandboxOptions = {**options, **more}
            if isinstance(source, Submission):
                return await self.create_grader(source, **merged)
            return await self.create(source, **merged)

        scoring = Scoring(
            create=create,
            work=check,
            attempts=attempts,
            metadata=metadata,
            has_submission=isinstance(source, Submission),
        )
        return await scoring.run()

    async def create_many(
        self,
        count: int,
        image: str = "host",
        *,
        all_or_nothing: bool = False,
        spread: Literal["", "node"] = "",
        **options: Unpack[SandboxOptions],
    ) -> list[AsyncSandbox]:
        """Create identical sandboxes with few calls, and wait until all accept commands.

        Args:
            count: The number of sandboxes.
            image: As for `create`.
            all_or_nothing: Start the sandboxes only when the cluster has capacity for all of them
                at once.
            spread: "node": place each sandbox on a different node.
            options: As for `create`. A `name` gets a numbered suffix: web-1, web-2.

        Raises:
            PrismError: One of them cannot be created. No sandbox remains.
        """
        request, snapshot = await new_request(self._connection, image, options)
        created = await create_copies(
            self._connection,
            request,
            count,
            start_timeout_s(options),
            all_or_nothing=all_or_nothing,
            spread=spread,
        )
        return [AsyncSandbox(self._connection, sandbox, snapshot) for sandbox in created]

    async def delete_many(self, sandboxes: Iterable[AsyncSandbox | SandboxInfo]) -> None:
        """Delete sandboxes with few calls, such as those of `create_many` or of `sandboxes`."""
        # If a sandbox is older than its region, its id does not say where it is.
        default = ("", self._connection.region)
        ids = (it.id if it.region in default else f"{it.region}/{it.id}" for it in sandboxes)
        for error in await delete_all(self._connection, ids):
            raise error

    @awaitable_context_manager
    async def connect(self, name: str) -> AsyncSandbox:
        """Return an existing sandbox, as `AsyncSandbox.connect` does."""
        return AsyncSandbox(*await find_sandbox(self._connection, name))

    async def history(self, sandbox: str, *, first: int = 0, search: str = "") -> list[AsyncStep]:
        """Return the steps of a sandbox that has the option `history`, also of a deleted one.

        Example:
            for step in await prism.history(sandbox.id):
                print(step.number, step.command, step.exit_code, step.changed_paths)

        Args:
            sandbox: Its id, or the name of the latest sandbox with that name.
            first: Leave out the steps before this number.
            search: Return only the steps with this text in `argv`, `changed_paths` or `output`.

        Raises:
            NotFoundError: The sandbox has no history, or its history has expired.
            IncompleteListError: Steps may be missing. Its `result` has those that were found.
        """
        return await read_history(self._connection, sandbox, first, search)

    async def build(
        self,
        directory: str | PathLike[str],
        image: str,
        *,
        dockerfile: str | PathLike[str] = "",
        target: str = "",
        args: Mapping[str, str] | None = None,
        secrets: Mapping[str, bytes] | None = None,
        on_output: Callable[[str], None] = lambda _: None,
        cache: bool = True,
        run_timeout: float | str = 0,
        **options: Unpack[StageOptions],
    ) -> str:
        """Build an image from a Dockerfile. Its commands run in sandboxes.

        Args:
            directory: The files for COPY.
            image: Reference for the image, such as "team/app:v1".
            dockerfile: Path of the Dockerfile. Default: Dockerfile in the directory.
            target: Name of the stage to build. Default: the last one.
            args: Values for the ARGs of the Dockerfile.
            secrets: Secrets for `RUN --mount=type=secret`, by id.
            on_output: Called with each step, and with the output of commands.
            cache: Skip instructions that an earlier build has performed.
            run_timeout: Limit for each RUN, in seconds or such as "30m". Default: 2 hours.
            options: Limits and network rules of the sandboxes, as for `create`.

        Returns:
            The digest of the image. The image is stored on the node of the build's last sandbox,
            and new sandboxes that use the image are placed on that node.

        Raises:
            DockerfileError: The Dockerfile is invalid.
            BuildError: An instruction failed. `output` has the end of the output of a command.
        """
        build_options: BuildOptions = {
            "dockerfile": dockerfile,
            "target": target,
            "args": args or {},
            "secrets": secrets or {},
            "on_output": on_output,
            "cache": cache,
            "run_timeout": to_seconds("run_timeout", run_timeout),
        }
        built = await build_image(
            self._connection, directory, image, build_options, cast("SandboxOptions", options)
        )
        return built.digest

    @asynccontextmanager
    async def compose(
        self,
        file: str | PathLike[str] = ".",
        *,
        profiles: Collection[str] = (),
        on_output: Callable[[str], None] = lambda _: None,
        **options: Unpack[SandboxOptions],
    ) -> AsyncIterator[dict[str, AsyncSandbox]]:
        """Start the services of a compose file, and delete them at the end of the block.

        Each service is a sandbox. They reach each other by name. Changes in writable bind mounts
        are copied to this machine at the end of the block.

        Example:
            async with prism.compose("compose.yaml") as services:
                print(await services["web"].exec("curl http://db:5432"))

        Args:
            file: The compose file, or its directory.
            profiles: Services with one of these profiles are started too.
            on_output: Called with the output of builds.
            options: `labels`, `ttl`, `idle_timeout`, `start_timeout` and `history` of all
                sandboxes, as for `create`. `name` is the prefix of the sandbox names. It defaults
                to the project name in the file, then to the name of the file's directory.

        Raises:
            ComposeError: The file is invalid, or uses a feature that Prism does not support.
            ClientError: A service does not start, or is not healthy. All services are then deleted.
                Or not all changes of a bind mount were copied back. That sandbox is only stopped.
                Or a service has changed a file of which another service had a copy.
        """
        check_list("profiles", profiles)
        name = options.pop("name", "")
        project = await run_in_thread(partial(read_project, file, name=name, profiles=profiles))
        if sys.platform == "win32":
            refuse_writable_binds(project, "they cannot be copied back on Windows")
        check_writable_binds(project)
        for warning in project.warnings:
            logger.warning("%s", warning)
        binds: list[ServiceBinds] = []
        services = await start_project(
            self._connection, project, options, on_output, on_binds=binds.append
        )

        async def end() -> None:
            results = await asyncio.gather(*(each.pull() for each in binds))
            kept = {
                each.sandbox.id for each, problem in zip(binds, results, strict=True) if problem
            }
            await self.delete_many([each for each in services.values() if each.id not in kept])
            results += (each.find_unseen_change(project) for each in binds)
            if any(results):
                raise ClientError("; ".join(filter(None, results)))

        try:
            yield services
        except BaseException as error:
            if failure := await complete(end, after=error):
                logger.warning("some services were not deleted: %s", failure)
            raise
        await complete(end)

    async def sandboxes(
        self, *, labels: Mapping[str, str] | None = None, all_regions: bool = False
    ) -> list[SandboxInfo]:
        """Return the sandboxes of the cluster, in order of creation.

        Args:
            labels: Return only sandboxes that have all these labels.
            all_regions: Return the sandboxes of all regions.

        Raises:
            IncompleteListError: A region is unreachable. Its `result` has the sandboxes of the
                other regions; see also `regions`.
        """
        request = pb.ListSandboxesRequest(label_selector=check_texts("labels", labels))
        if all_regions:
            records, unreachable = await list_everywhere(self._connection, request)
        else:
            records, _ = await list_sandboxes(self._connection, request)
            unreachable = []
        found = [SandboxInfo.from_proto(each) for each in records]
        if unreachable:
            raise IncompleteListError("; ".join(map(describe_unreachable, unreachable)), found)
        return found

    def watch(
        self,
        *,
        labels: Mapping[str, str] | None = None,
        sandbox: str = "",
        all_projects: bool = False,
        revision: int = 0,
    ) -> AsyncIterator[SandboxEvent]:
        """Yield the sandboxes that exist, and then each change, in order and without a gap.

        The watch continues by itself after a broken connection or a change of the leader.

        Example:
            async for event in prism.watch(labels={"app": "ide"}):
                print(event.sandbox.name, event.sandbox.state)

        Args:
            labels: Yield only sandboxes that have all these labels. The change that removes one of
                them is yielded too, with `matches` False.
            sandbox: Yield only the sandbox with this id or exact name.
            all_projects: Yield the sandboxes of all projects. Only operators may do this.
            revision: The `revision` of an event: yield only the changes after that event.

        Raises:
            PrismError: With the reason COMPACTED, the cluster no longer has all changes since the
                revision: watch again without one. Or the cluster has not answered for
                `request_timeout`: watch again from the last event's revision.
        """
        batches = follow(
            self._connection,
            labels=check_texts("labels", labels),
            sandbox=check_text("sandbox", sandbox),
            all_projects=all_projects,
            revision=revision,
        )
        return BatchedIterator(batches)

    async def regions(self) -> list[RegionInfo]:
        """Return the regions in order of their names; none if the cluster has joined no other."""
        regions = await list_regions(self._connection)
        return [RegionInfo.from_proto(each) for each in regions if each.name]
