"""The methods of `AsyncSandbox` that run commands."""

from collections.abc import Mapping, Sequence
from functools import partial

from prism_client.aio.exec import AsyncExec
from prism_client.aio.histories import read_history
from prism_client.aio.models import ExecInfo
from prism_client.aio.opening import awaitable_context_manager
from prism_client.aio.operations import agents, commands
from prism_client.aio.operations.commands import OnDisconnect
from prism_client.aio.results import Result
from prism_client.aio.sandbox_base import AsyncSandboxBase


class AsyncSandboxCommands(AsyncSandboxBase):
    """Runs, starts and lists the commands of a sandbox."""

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
        return await agents.run(
            self._reference,
            command,
            prompt,
            cwd=cwd,
            env=env,
            user=user,
            output_limit=output_limit,
            repeats_with_network=self._sandbox.spec.repeat_with_network,
            read_steps=partial(read_history, self._connection, self.id, 0, ""),
        )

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
