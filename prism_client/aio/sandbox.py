"""A sandbox, for asyncio."""

import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import cast

from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2
from typing_extensions import Unpack

from prism_client.aio.agents import find_resumption, run_resuming
from prism_client.aio.cleanup import complete
from prism_client.aio.connection import Connection
from prism_client.aio.exec import AsyncExec, never_repeat
from prism_client.aio.files import AsyncFiles
from prism_client.aio.forwarding import create_url, forward_port
from prism_client.aio.grading import SUBMISSION_BYTES_MAX, Submission, take_submission
from prism_client.aio.histories import AsyncStep, read_history
from prism_client.aio.models import ConnectionLog, ExecInfo, SandboxInfo, SnapshotInfo
from prism_client.aio.opening import awaitable_context_manager
from prism_client.aio.operations import commands, sandboxes
from prism_client.aio.operations.batches import fork_sandbox, start_all
from prism_client.aio.operations.commands import OnDisconnect
from prism_client.aio.operations.images import commit_sandbox, create_snapshot, restore_sandbox
from prism_client.aio.operations.lifecycle import (
    create_sandbox,
    delete_sandbox,
    find_sandbox,
    get_with_usage,
)
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.options import SandboxOptions, make_request, start_timeout_s
from prism_client.aio.results import Result, Usage
from prism_client.aio.reverse_forwarding import ReverseForwarder
from prism_client.aio.snapshot_files import AsyncDiff, AsyncSnapshot, compare
from prism_client.aio.watching import report_refusals, wait_for_start
from prism_client.arguments import to_bytes, to_seconds
from prism_client.hints import HintsMixin
from prism_client.options.apply import make_update, name_option
from prism_client.ports import to_target
from prism_client.spec_texts import parse_rules
from prism_contract.errors import InvalidArgumentError, PrismError
from prism_contract.image_names import step_name

logger = logging.getLogger(__name__)


class AsyncSandbox(HintsMixin):
    """A sandbox: an isolated Linux environment for running untrusted code.

    `create` and `connect` return one. `async with` deletes it at the end of the block. Without
    it, the sandbox stays until `delete`, or until its `ttl` has passed.

    Example:
        async with AsyncSandbox.create("python:3.12-slim") as sandbox:
            result = await sandbox.exec("python3 -c 'print(6 * 7)'")
            print(result.stdout)

    Attributes:
        files: The sandbox's files.
    """

    def __init__(
        self,
        connection: Connection,
        sandbox: pb.Sandbox,
        origin: snapshot_pb2.Snapshot | None = None,
    ) -> None:
        #: The snapshot that the sandbox started from; None if unknown or from another region.
        self._origin = origin if origin and connection.to(sandbox) is connection else None
        self._reference = SandboxRef(connection, sandbox)
        self._connection = self._reference.connection
        #: The last known record of the sandbox, which may still be starting.
        self._sandbox = sandbox
        self.files = AsyncFiles(self._reference)

    @property
    def id(self) -> str:
        """Unique id, such as sb-0f3a5c."""
        return self._sandbox.id

    @property
    def name(self) -> str:
        """Name, unique among the sandboxes that exist."""
        return self._sandbox.name

    @property
    def region(self) -> str:
        """The sandbox's region, if you named one or the cluster chose a remote one; else empty."""
        return self._connection.region

    @property
    def has_history(self) -> bool:
        """Whether Prism records the sandbox's steps. This can be the default of its project."""
        return self._sandbox.spec.history.ToNanoseconds() > 0

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name} ({self.id})>"

    def __getstate__(self) -> tuple[dict[str, object], int]:
        # A worker must not get the error for a recovery that this program has handled.
        return vars(self), self._connection.recoveries.get(self.id, 0)

    def __setstate__(self, state: tuple[dict[str, object], int]) -> None:
        vars(self).update(state[0])
        if state[1] > self._connection.recoveries.get(self.id, 0):
            self._connection.recoveries[self.id] = state[1]

    # ── Create and find ──────────────────────────────────────────────────────────────────────────

    @classmethod
    @awaitable_context_manager
    async def create(cls, image: str = "host", **options: Unpack[SandboxOptions]) -> "AsyncSandbox":
        """Create a sandbox, and wait until it accepts commands.

        If its node has the image, the node accepts commands at once, and holds them until the
        sandbox has started. If that start fails, the first call to the sandbox raises the error.

        Args:
            image: Image of the root file system, as Docker names it, such as "python:3.12-slim". A
                node that does not have it pulls it. "host" uses the node's own system directories.
            options: See `SandboxOptions`.

        Raises:
            InvalidArgumentError: An option has an invalid value.
            ClientError: The sandbox cannot start, and has been deleted. The reason says why, such
                as IMAGE_NOT_FOUND, NO_SUITABLE_NODE (see `wait_for_node`) or WAIT_TIMEOUT (it did
                not start in time).
            SandboxGoneError: Somebody deleted the sandbox before it started.
        """
        return cls(*await create_sandbox(Connection.shared(), image, options))

    @classmethod
    @awaitable_context_manager
    async def connect(cls, name: str) -> "AsyncSandbox":
        """Return an existing sandbox.

        Args:
            name: Id or exact name.

        Raises:
            NotFoundError: There is no such sandbox.
        """
        return cls(*await find_sandbox(Connection.shared(), name))

    async def __aenter__(self) -> "AsyncSandbox":
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if failure := await complete(self.delete, after=error):
            logger.warning("sandbox %s was not deleted: %s", self.name, failure)

    # ── Commands ─────────────────────────────────────────────────────────────────────────────────

    async def exec(
        self,
        command: str | Sequence[str],
        *,
        session: str = "",
        bash: bool = False,
        cwd: str = "",
        env: Mapping[str, str] | None = None,
        user: str = "",
        input: str | bytes | None = None,
        timeout: float | str | None = None,
        cpu_time: float | str | None = None,
        check: bool = False,
        output_limit: int | None = None,
    ) -> Result:
        """Run a command, and return its output and exit status.

        If the call is cancelled or this program ends, the command is killed: at once, or after 30
        seconds if this program could not notify the node.

        Args:
            command: A string is run by `sh -c`. A sequence is a program with its arguments, which
                no shell interprets.
            session: Name of a shell session, such as "main". Bash runs the string, with the
                directory, variables and functions that earlier commands of the session have left.
                Use this for commands from a language model. `cwd` then acts as a `cd`.
            bash: Run a string with bash instead of sh, if the sandbox has bash.
            cwd: Working directory. Default: the image's working directory, which is also the base
                of a relative path.
            env: Environment variables, which override those of the sandbox.
            user: NAME, UID, NAME:GROUP or UID:GID. Default: the user of the image.
            input: Standard input. Text is sent as UTF-8. Default: empty.
            timeout: Time after which the command is killed, in seconds or such as "10m".
            cpu_time: CPU time after which the command is killed. All processes of the sandbox
                count. Waiting does not count, so also set a generous `timeout`.
            check: Raise an error if the exit status is not 0.
            output_limit: Maximum number of bytes to keep of standard output, and of standard error.
                If there is more output, its beginning is dropped. Default: more than 64 MiB is an
                error.

        Raises:
            ExecTimeoutError: The command has exceeded `timeout` or `cpu_time`. The error has its
                output. Its `origin` is "cluster" if the load of the node has caused the timeout.
            ExecError: The exit status is not 0, and `check` is set.
            OutputTooLargeError: There is no `output_limit`, and the output has more than 64 MiB.
            DataUnavailableError: Files of the image could not be read while the command ran.
            LeaseExpiredError: The command has failed after an outage of the cluster had held it up.
            SandboxGoneError: The sandbox ended during the command.
        """
        return await commands.run(
            self._reference,
            command,
            session=session,
            bash=bash,
            cwd=cwd,
            env=env,
            user=user,
            input=input,
            timeout=timeout,
            cpu_time=cpu_time,
            check=check,
            output_limit=output_limit,
        )

    async def run_agent(
        self,
        command: Sequence[str],
        prompt: str,
        *,
        cwd: str = "",
        env: Mapping[str, str] | None = None,
        user: str = "",
        output_limit: int | None = None,
    ) -> Result:
        """Run Codex or Claude Code, which goes on from its last turn if the node is lost.

        For that, the sandbox needs `model` and `on_node_loss="restore"`. After a loss, the result
        has only the output of the continued session.

        Args:
            command: Begins with `codex exec` or `claude -p`, and has options but no prompt.
            prompt: The task.
            cwd: As for `exec`.
            env: As for `exec`.
            user: As for `exec`.
            output_limit: As for `exec`.

        Raises:
            InvalidArgumentError: Prism cannot continue the session of this command.
            OutputTooLargeError: There is no `output_limit`, and the output has more than 64 MiB.
            SandboxRestoredError: More than the agent is lost, such as a server that it has started.
                Repeat the episode in a new sandbox.
        """
        if isinstance(command, str) or (resumption := find_resumption(command)) is None:
            raise InvalidArgumentError(
                'command: use a list that begins with "codex", "exec" or "claude", "-p", without '
                "options for a session, a worktree, an image or a budget; run other commands "
                "with exec",
                field="command",
            )

        async def run(next_prompt: str | None) -> Result:
            argv = [*resumption.argv, next_prompt] if next_prompt else [*command, "--", prompt]
            async with commands.start(
                self._reference,
                argv,
                cwd=cwd,
                env=env,
                user=user,
                on_disconnect="kill",
                resumes=bool(next_prompt),
            ) as process:
                # The node does not notice a request to another address than that of `model`.
                if self._sandbox.spec.repeat_with_network:
                    never_repeat(process)
                return await process.wait(output_limit=output_limit)

        run_helper = partial(
            commands.run, self._reference, cwd=cwd, env=env, user=user, helper=True
        )
        return await run_resuming(resumption.agent, run, run_helper, self.history)

    @awaitable_context_manager
    async def start_exec(
        self,
        command: str | Sequence[str],
        *,
        session: str = "",
        bash: bool = False,
        cwd: str = "",
        env: Mapping[str, str] | None = None,
        user: str = "",
        stdin: bool = False,
        terminal: tuple[int, int] | None = None,
        timeout: float | str | None = None,
        cpu_time: float | str | None = None,
        on_disconnect: OnDisconnect = "keep",
    ) -> AsyncExec:
        """Start a command, and return while it runs.

        Args:
            command: As for `exec`.
            session: As for `exec`.
            bash: As for `exec`.
            cwd: Working directory. Default: the image's working directory, which is also the base
                of a relative path.
            env: Environment variables, which override those of the sandbox.
            user: NAME, UID, NAME:GROUP or UID:GID. Default: the user of the image.
            stdin: Keep standard input open, for `write`. Otherwise it is empty.
            terminal: Rows and columns of a terminal for the command. Its output is then "stdout".
            timeout: Time after which the command is killed, in seconds or such as "10m".
            cpu_time: As for `exec`.
            on_disconnect: What happens to the command if this program ends or loses the connection
                for 30 seconds: "keep" lets it run, "kill" kills it. With "keep", the command also
                keeps running while nobody reads its output, of which the last 16 MiB are kept. With
                "kill", it waits when that much is unread.
        """
        return await commands.start(
            self._reference,
            command,
            session=session,
            bash=bash,
            cwd=cwd,
            env=env,
            user=user,
            stdin=stdin,
            terminal=terminal,
            timeout=timeout,
            cpu_time=cpu_time,
            on_disconnect=on_disconnect,
        )

    @awaitable_context_manager
    async def attach(self, exec_id: str, *, after: int = 0) -> AsyncExec:
        """Attach to a command that was started before, perhaps by another program.

        Args:
            exec_id: Its id. The image's own command has the id "main".
            after: Skip this number of bytes of its output. If the output after them is no longer
                stored, the reader first gets `OutputLostError`.
        """
        return await commands.attach(self._reference, exec_id, after=after)

    async def execs(self) -> list[ExecInfo]:
        """Return the commands that were started in the sandbox, also those that have ended."""
        answer = await commands.list_all(self._reference)
        return [ExecInfo.from_proto(each) for each in answer.execs]

    async def connections(self, *, only_refused: bool = False) -> ConnectionLog:
        """Return the allowed and refused connections of the sandbox, also if it is stopped.

        Args:
            only_refused: Return only the refused connections.
        """
        answer = await sandboxes.list_connections(self._reference, only_refused=only_refused)
        return ConnectionLog.from_proto(answer)

    @asynccontextmanager
    async def forward(
        self, port: int, *, local_port: int = 0, wait: float | str = 10
    ) -> AsyncIterator[str]:
        """Forward a local port to a port of the sandbox, until the end of the block.

        Args:
            port: Port in the sandbox, on any of its addresses.
            local_port: Port on the loopback address of this machine. 0 takes a free one.
            wait: Time to wait until a program listens on the port, in seconds or such as "1m". If
                none does, connections are reset until one listens.

        Yields:
            The local address, such as "127.0.0.1:41234".
        """
        wait_s = to_seconds("wait", wait)
        async with forward_port(
            self._connection, self._sandbox, port, local_port, wait_s
        ) as address:
            yield address

    @asynccontextmanager
    async def reverse_forward(
        self, port: int, *, to: int | str | None = None
    ) -> AsyncIterator[str]:
        """Let programs in the sandbox reach one server outside, until the end of the block.

        The sandbox needs no network. The forward follows it when it is restored, also to another
        node. Forks do not inherit the forward.

        Args:
            port: Port of 127.0.0.1 in the sandbox.
            to: The server: a port of this machine, or an address that this machine reaches, such
                as "gpu-7:8000". Default: `port`.

        Yields:
            The address in the sandbox, such as "127.0.0.1:8000".
        """
        target = to_target(port if to is None else to)
        async with ReverseForwarder(self._connection, self._sandbox, port, target):
            yield f"127.0.0.1:{port}"

    async def url(self, port: int, *, ttl: float | str = 3600, public: bool | None = None) -> str:
        """Return a URL of the gateway that opens a port of the sandbox, also in browsers.

        Args:
            port: Port in the sandbox.
            ttl: How long the URL is valid, in seconds or such as "12h": up to 30 days.
            public: True makes the port public: its URL does not expire, and `ttl` is ignored.
                False makes the port private again.
        """
        ttl_s = to_seconds("ttl", ttl)
        return await create_url(self._connection, self._sandbox, port, ttl_s, public)

    # ── The sandbox itself ───────────────────────────────────────────────────────────────────────

    async def _wait_for_start(self) -> None:
        self._sandbox = await wait_for_start(self._connection, self._sandbox)

    async def info(self) -> SandboxInfo:
        """Return the current state and the properties of the sandbox."""
        await self._wait_for_start()
        return SandboxInfo.from_proto(await sandboxes.get(self._reference, with_activity=True))

    async def usage(self) -> Usage | None:
        """Return the resource usage of the sandbox on its node so far, also between commands.

        Returns:
            None if the sandbox is neither running nor paused, or if its node has no cgroups.

        Raises:
            UnreachableError: The sandbox runs, but its node does not answer.
        """
        await self._wait_for_start()
        record = await get_with_usage(self._connection, self.id)
        return Usage.from_proto(record.usage)

    async def explain(self) -> str:
        """Say what the sandbox waits for and when it may start, or why it is on its node."""
        record = await sandboxes.get(self._reference, with_explanation=True)
        return "\n".join(record.explanation)

    async def update(
        self,
        *,
        ttl: float | str | None = None,
        labels: Mapping[str, str] | None = None,
        cpu: float | str | None = None,
        memory: int | str | None = None,
        disk: int | str | None = None,
        processes: int | None = None,
        reserved_cpu: float | str | None = None,
        reserved_memory: int | str | None = None,
        allow: Sequence[str] | None = None,
        allow_dns: Sequence[str] | None = None,
        idle_timeout: float | str | None = None,
        on_idle: str | None = None,
        start_command: bool | str | Sequence[str] | None = None,
        ready_check: int | str | None = None,
        ready_timeout: float | str | None = None,
        stateless: bool | None = None,
    ) -> None:
        """Change the settings of the sandbox. Settings that you omit stay unchanged.

        Args:
            ttl: Time from now until the sandbox is deleted, in seconds or such as "10m". "never"
                removes the time to live.
            labels: Labels to set. An empty value removes the label.
            cpu: Limit of CPU time, in cores.
            memory: Limit of memory, in bytes or such as "512Mi".
            disk: Size of the disk. It grows at the next start.
            processes: Limit of processes and threads.
            reserved_cpu: CPU time that is guaranteed to the sandbox even if the node is busy, in
                cores.
            reserved_memory: Memory that the node reserves for the sandbox.
            allow: Addresses that the sandbox may connect to, as in `create`. `allow` and
                `allow_dns` replace all earlier rules, and end the sandbox's connections. The new
                rules are in effect when the call returns. To add a rule, call the method `allow`.
            allow_dns: Names that the sandbox may connect to.
            idle_timeout: As in `create`. The idle time begins again. "never" removes the timeout,
                and keeps `on_idle` for a later one.
            on_idle: As in `create`.
            start_command: As in `create`. It replaces the earlier one with its check, and starts
                now if the sandbox runs and the command is another one. False ends and removes it.
            ready_check: With `start_command`: as in `create`. Later commands wait for it.
            ready_timeout: With `start_command`: as in `create`.
            stateless: With `start_command`: as in `create`.

        Raises:
            NoCapacityError: The node lacks the resources. Nothing has changed.
            WrongStateError: The sandbox has no network and cannot get one; see `allow`. Or it is
                paused to disk, and so keeps its start command.
        """
        request = make_update(
            {
                "ttl": ttl,
                "labels": labels,
                "cpu": cpu,
                "memory": memory,
                "disk": disk,
                "processes": processes,
                "reserved_cpu": reserved_cpu,
                "reserved_memory": reserved_memory,
                "allow": allow,
                "allow_dns": allow_dns,
                "idle_timeout": idle_timeout,
                "on_idle": on_idle,
                "start_command": start_command,
                "ready_check": ready_check,
                "ready_timeout": ready_timeout,
                "stateless": stateless,
            }
        )
        await self._wait_for_start()
        try:
            await sandboxes.update(self._reference, request)
        except PrismError as error:
            error.message = name_option(error.message)
            raise

    async def allow(self, *rules: str) -> None:
        """Let the sandbox connect to more names or addresses, also if it has no network yet.

        Its other rules and its open connections stay. The rules are in force when the call returns.

        Args:
            rules: Names or addresses, such as "pypi.org:443", "*.example.org" or
                "10.1.2.3:5432/tcp".

        Raises:
            InvalidArgumentError: A rule is invalid, or the sandbox would have too many.
            WrongStateError: The sandbox has no network and cannot get one: its node offers none, or
                its runtime needs a restart to add a network.
        """
        added = parse_rules(rules)
        request = pb.UpdateSandboxRequest(add_allow=added.allow, add_allow_dns=added.allow_dns)
        await self._wait_for_start()
        await sandboxes.update(self._reference, request)

    async def pause(self, *, to_disk: bool = False) -> None:
        """Freeze all processes. They keep their memory, and use no CPU time.

        Args:
            to_disk: Checkpoint the processes to disk, so that the sandbox uses no memory and no
                capacity of a node. Its state is then SAVED, and it wakes at the next command or
                file call, on any node. It needs the runtime "vm"; see
                `SandboxInfo.can_save_memory`.
        """
        await self._wait_for_start()
        await (await sandboxes.pause(self._reference, to_disk=to_disk)).wait()

    async def resume(self) -> None:
        """Continue the processes of a paused sandbox, also of one that is paused to disk."""
        await (await sandboxes.resume(self._reference)).wait(report_refusals())

    async def stop(self) -> None:
        """End all processes. The files stay; `start` starts the sandbox again."""
        await (await sandboxes.stop(self._reference)).wait()

    async def start(self) -> None:
        """Make the sandbox run, and wait until it accepts commands.

        A stopped sandbox starts again with its files, and a paused one is resumed.

        Raises:
            WrongStateError: The sandbox is FAILED, LOST or being deleted.
        """
        await (await sandboxes.start(self._reference)).wait(report_refusals())

    async def restart(self) -> None:
        """Stop the sandbox if it runs, and start it again."""
        if (await self.info()).state != "STOPPED":
            await self.stop()
        await self.start()

    async def commit(self, image: str, *, changes: Sequence[str] = ()) -> str:
        """Make an image of the files of the sandbox, for new sandboxes, Docker and Podman.

        The image does not include the sandbox's environment variables. The commands in the sandbox
        keep running, but cannot write files meanwhile. The image is stored on the sandbox's node,
        and new sandboxes that use the image are placed on that node.

        Args:
            image: Reference for the image, such as "team/app:v1".
            changes: Instructions of a Dockerfile that change its settings, such as "USER app".

        Returns:
            The digest of the image.

        Raises:
            WrongStateError: The sandbox has the image "host", which no other machine has.
        """
        return (await commit_sandbox(self._reference, image, changes)).digest

    async def snapshot(
        self,
        name: str = "",
        *,
        ttl: float | str | None = None,
        labels: Mapping[str, str] | None = None,
        with_memory: bool | None = None,
    ) -> AsyncSnapshot:
        """Save the sandbox, and return the name of the snapshot.

        `create(snapshot=name)` starts new sandboxes from it, and `restore(name)` goes back to it.
        Programs continue to run.

        Args:
            name: Name of the snapshot. By default the cluster chooses one.
            ttl: Time after which the snapshot is removed, in seconds or such as "1h": at most a
                day. Default: the snapshot does not expire.
            labels: Labels of the snapshot, by which `snapshots.list` can find it.
            with_memory: Also checkpoint the running processes, so that they continue in each new
                sandbox. Default: only if that is possible (`SandboxInfo.can_save_memory`).

        Raises:
            AlreadyExistsError: There is a snapshot with this name.
            WrongStateError: `with_memory` is True, but the processes cannot be saved.
        """
        saved = await create_snapshot(
            self._reference, name, memory=with_memory, ttl=ttl, labels=labels
        )
        if self._origin is not None and self._origin.name == saved.name:
            self._origin = None
        return AsyncSnapshot(saved.name, self._connection)

    async def diff(self, since: str | int = "", *, path: str = "/") -> AsyncDiff:
        """Return the paths that were added, changed and removed. Programs continue to run.

        The node compares the files, so no program in the sandbox can hide a change. Timestamps and
        volumes are not compared. A virtual machine reports its own files, so its root can lie.

        Args:
            since: Name of the snapshot with the earlier files, or the number of a step of this
                sandbox's history. Default: the image or the snapshot from which the sandbox was
                created, or to which it was last restored. A restore to one of its own steps does
                not change the default.
            path: Compare only this directory or file.

        Raises:
            WrongStateError: The sandbox is a virtual machine that is paused.
        """
        since = self._snapshot_name(since)
        return await compare(self._connection, since, path, sandbox=self._reference)

    async def submission(
        self,
        since: str | int,
        paths: Sequence[str],
        *,
        exclude: Sequence[str] = (),
        limit: int | str = SUBMISSION_BYTES_MAX,
    ) -> Submission:
        """Return the changes that are to be graded. `Prism.create_grader` takes them.

        Only regular files, directories, removals and links are taken. A link must stay in `paths`,
        or lead to a program of the task. `Submission.ignored` lists all other changes that are not
        excluded. The sandbox is not needed afterwards.

        Args:
            since: Name of the task's snapshot, or the number of a step of this sandbox's history.
            paths: The files and directories that the model may change: absolute paths. Symbolic
                links in them are followed as they are in the task, also for `exclude`.
            exclude: Files below `paths` that the model may not change: names such as `conftest.py`
                or `test_*`, or absolute paths. A directory is excluded with all its contents.
            limit: The largest size of the changed files in `paths`: bytes, or a text such as "1Mi".

        Raises:
            SubmissionError: The changes are too large, a path is too long, or a file of the task
                was replaced by a link that leads out of `paths`.
            WrongStateError: The sandbox is a virtual machine that is paused.
        """
        size_bytes = to_bytes("limit", limit)
        with self._reference.checking_recoveries():
            taken = await take_submission(
                self._connection,
                self.id,
                since=self._snapshot_name(since),
                paths=paths,
                exclude=exclude,
                limit=size_bytes,
                origin=self._origin,
            )
        return replace(taken, history_s=self._sandbox.spec.history.ToNanoseconds() / 1e9)

    async def history(self, *, first: int = 0, search: str = "") -> list[AsyncStep]:
        """Return the steps of the sandbox so far, as `Prism.history` does."""
        return await read_history(self._connection, self.id, first, search)

    async def restore(self, snapshot: str | int | SnapshotInfo) -> list[str]:
        """Replace all files by those of a snapshot, and start the sandbox again.

        The sandbox may be running, paused or stopped. It keeps its id, name, node, settings and
        volumes. Its programs are killed, and its own command starts again.

        Args:
            snapshot: A snapshot of the project, or its name. It can be a snapshot of another
                sandbox. A number means that step of this sandbox's history.

        Returns:
            The other programs that were running at the time of the snapshot, and are gone now.

        Raises:
            NotFoundError: There is no such snapshot.
            WrongStateError: With the reason RESTORE_FAILED, the snapshot cannot be reached or does
                not fit. The sandbox has kept its files and its programs.
            NoCapacityError: The sandbox is stopped, and its node cannot start it now.
        """
        name = self._snapshot_name(snapshot)
        self._origin = None
        self._sandbox = await restore_sandbox(self._reference, name)
        return [*self._sandbox.lost_programs]

    def _snapshot_name(self, snapshot: str | int | SnapshotInfo | None) -> str:
        """Return the name of a snapshot, or of the step of this sandbox with a number."""
        if snapshot is None:
            raise TypeError(
                "None is neither a snapshot nor a step: a result has a `step` only if its sandbox "
                'was created with a history, such as history="7d"'
            )
        if isinstance(snapshot, int):
            return step_name(self.id, snapshot)
        return cast("str", getattr(snapshot, "name", snapshot))

    async def fork(
        self, count: int = 1, *, with_memory: bool | None = None, **options: Unpack[SandboxOptions]
    ) -> "list[AsyncSandbox]":
        """Create copies of this sandbox. All accept commands and other calls.

        They have the limits, environment, labels and network access of this one, unless options say
        otherwise.

        As after `create`, the copies may still be starting when this call returns.

        Args:
            count: The number of copies, from 1 to 1,000.
            with_memory: Let the running processes continue in each copy, as for `snapshot`.
            options: As for `create`. With several copies, a `name` gets a numbered suffix: try-1,
                try-2.

        Raises:
            PrismError: One of them cannot be created. No new sandbox remains.
        """
        connection = self._connection
        request = make_request("host", options)
        if options.get("snapshot"):
            raise InvalidArgumentError("snapshot: a fork has its disk already", field="snapshot")
        batch = fork_sandbox(connection, self.id, request, count, memory=with_memory)
        with self._reference.checking_recoveries(), self._reference.reporting_if_raised():
            created = await start_all(connection, batch, start_timeout_s(options))
        return [AsyncSandbox(connection, sandbox) for sandbox in created]

    async def delete(self) -> None:
        """Delete the sandbox with its files. Does nothing if it does not exist any more."""
        await delete_sandbox(self._connection, self.id)


def reference_of(sandbox: AsyncSandbox) -> SandboxRef:
    """Return the reference with which Prism's own code calls operations on a sandbox."""
    return sandbox._reference
