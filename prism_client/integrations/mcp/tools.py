"""The tools that a model gets: sandboxes, commands, files and ports."""

import asyncio
import io
import re
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Annotated, Final, Literal
from weakref import WeakValueDictionary

from mcp.server.mcpserver import Image
from mcp.server.mcpserver.exceptions import ToolError
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import files_pb2
from pydantic import Field

from prism_client import AsyncExec, AsyncSandbox, NotFoundError, PrismError, SandboxRestoredError
from prism_client.aio.cleanup import complete
from prism_client.aio.connection import Connection
from prism_client.aio.forwarding import PortForwarder, create_url
from prism_client.aio.models import SandboxInfo
from prism_client.aio.operations import commands
from prism_client.aio.operations.lifecycle import (
    create_sandbox,
)
from prism_client.aio.operations.regions import describe_unreachable, full_name, list_everywhere
from prism_client.aio.operations.sandboxes import find_sandbox
from prism_client.aio.operations.snapshot_files import list_changes
from prism_client.aio.operations.waking import is_asleep
from prism_client.aio.options import SandboxOptions
from prism_client.aio.sandbox import reference_of
from prism_client.aio.snapshot_files import LETTERS, read_patch
from prism_client.integrations.mcp.output import PAGE_BYTES, describe, read_page, read_summary
from prism_contract.causes import REQUESTED

#: Returns the address at which a port of a sandbox can be reached.
Expose = Callable[[Connection, pb.Sandbox, int], Awaitable[str]]

#: How long the signed URL of a port is valid: a day, because the user may open it later.
_URL_TTL_S: Final = 86_400
#: Files that are larger cannot be read or edited as a whole.
_FILE_BYTES_MAX: Final = 4 * 1024 * 1024
#: Maximum length of the code shown in command listings. The history has the same limit.
_LISTED_CODE_MAX: Final = 16_384
#: A listing shows the model this many entries, and omits the others.
_ENTRIES_MAX: Final = 200
#: A search returns only this many matching lines of each file.
_MATCHES_PER_FILE_MAX: Final = 20
#: A search that takes longer is killed.
_SEARCH_SECONDS: Final = 30.0
#: The exit statuses of a grep that ran to its end: a match, no match, and an error that it printed.
_GREP_STATUSES: Final = (0, 1, 2)
#: Many clients give up after 60 s. Time out earlier, so that the model learns why its sandbox was
#: not scheduled.
_START_SECONDS: Final = 45.0
#: How long a server that was just started may take until it listens.
_LISTEN_SECONDS: Final = 10.0
#: Labels that show where a sandbox comes from.
_LABELS: Final = {"created-by": "mcp"}
#: A file with such a name is shown as an image, if it has one of the `_IMAGE_SIGNATURES`.
_IMAGE_SUFFIXES: Final = (".png", ".jpg", ".jpeg", ".gif", ".webp")
#: The first bytes of an image. The name of each group is the format.
_IMAGE_SIGNATURES: Final = re.compile(
    rb"(?P<png>\x89PNG)|(?P<jpeg>\xff\xd8\xff)|(?P<gif>GIF8)|(?P<webp>RIFF....WEBP)", re.DOTALL
)
#: Programs, with their options for code from standard input and from an argument.
_INTERPRETERS: Final = {
    "python": ("python3", ["-"], "-c"),
    "javascript": ("node", ["-"], "-e"),
    # With `bash -s`, a command that reads its input would consume the rest of the code.
    "bash": ("bash", ["-c", 'eval "$(cat)"'], "-c"),
    "ruby": ("ruby", ["-"], "-e"),
    "perl": ("perl", ["-"], "-e"),
}

_WOKEN: Final = (
    "[The sandbox had stopped because it was idle. It has its files, but "
    "its programs have ended, and shell sessions may have lost their directory and variables.]"
)

#: What the model must learn besides the result of the current call.
notes: Final[ContextVar[list[str]]] = ContextVar("notes")

SandboxName = Annotated[str, Field(description="Name from create_sandbox")]
FilePath = Annotated[
    str, Field(description="Path; a relative one begins in the image's working directory")
]
Seconds = Annotated[
    float,
    Field(ge=0, le=600, description="How long to wait for the end. The command runs on afterwards"),
]


async def expose_at_gateway(connection: Connection, sandbox: pb.Sandbox, port: int) -> str:
    """Return a signed URL for a port, which leads through the gateway."""
    return await create_url(connection, sandbox, port, _URL_TTL_S, None)


class Tools:
    """The tools. Their names, parameters and docstrings are what the model sees.

    Args:
        connect: Returns the connection of the caller.
        expose: Makes a port reachable for the user.
    """

    def __init__(self, connect: Callable[[], Connection], expose: Expose) -> None:
        self._connect = connect
        self._expose = expose
        #: By sandbox id. Models call tools in parallel, and an edit must not undo another change.
        self._write_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    # ── Sandboxes ────────────────────────────────────────────────────────────────────────────────

    async def create_sandbox(
        self,
        image: Annotated[
            str,
            Field(description='Image, such as "python:3.12-slim"; "host" has basic tools'),
        ] = "host",
        memory: Annotated[str, Field(description='Limit of memory, such as "4Gi"')] = "2Gi",
        cpu: Annotated[float, Field(gt=0, description="Limit of CPU time, in cores")] = 1,
        allow_network: Annotated[
            list[str] | None,
            Field(
                description="Servers that programs may connect to, such as "
                '["pypi.org:443", "files.pythonhosted.org:443"]. Default: no network'
            ),
        ] = None,
        idle_minutes: Annotated[
            float, Field(gt=0, description="Stop its programs after this time without a command")
        ] = 60,
        start_command: Annotated[
            list[str] | None, Field(description="A server that also starts after each restore")
        ] = None,
        ready_check: Annotated[
            int | str, Field(description="Its port, or a shell command. Commands wait for it")
        ] = "",
        stateless: Annotated[
            bool, Field(description="Its restart loses nothing, and need not be reported")
        ] = False,
    ) -> str:
        """Create a sandbox: an isolated Linux machine, in which you can run any code as root.

        Its files stay until it is deleted. Use one sandbox for all steps of a task.
        """
        options: SandboxOptions = {
            "memory": memory,
            "cpu": cpu,
            "allow_dns": allow_network or (),
            "idle_timeout": idle_minutes * 60,
            "on_idle": "stop",
            "labels": _LABELS,
            "start_timeout": _START_SECONDS,
        }
        if start_command is not None:
            options["start_command"] = start_command
        if ready_check:
            options["ready_check"] = ready_check
        if stateless:
            options["stateless"] = True
        _, sandbox, _ = await create_sandbox(self._connect(), image, options)
        return f"Created sandbox {full_name(sandbox)} with the image {image}."

    async def list_sandboxes(self) -> str:
        """List the sandboxes that exist."""
        sandboxes, unreachable = await list_everywhere(self._connect(), pb.ListSandboxesRequest())
        infos = [
            (full_name(each), SandboxInfo.from_proto(each)) for each in sandboxes[:_ENTRIES_MAX]
        ]
        lines = [f"{name}  {each.state}  {each.image}" for name, each in infos]
        if len(sandboxes) > _ENTRIES_MAX:
            lines.append(f"[{len(sandboxes) - _ENTRIES_MAX} more]")
        lines += [f"[{describe_unreachable(region)}]" for region in unreachable]
        return "\n".join(lines) or "There are no sandboxes. Create one with create_sandbox."

    async def delete_sandbox(self, sandbox: SandboxName) -> str:
        """Delete a sandbox with all its files and programs."""
        await AsyncSandbox(*await self._look_up(sandbox)).delete()
        return f"Deleted sandbox {sandbox}."

    async def snapshot_sandbox(
        self,
        sandbox: SandboxName,
        name: Annotated[
            str, Field(description="May contain a-z, 0-9 and -. Default: a new name")
        ] = "",
        ttl_minutes: Annotated[
            float, Field(ge=0, le=1440, description="Remove it after this time; 0: never")
        ] = 1440,
        labels: dict[str, str] | None = None,
    ) -> str:
        """Save the files of a sandbox, so that restore_sandbox can go back to them."""
        target = await self._find(sandbox)
        saved = await target.snapshot(
            name,
            ttl=ttl_minutes * 60 or None,
            labels={**_LABELS, **(labels or {})},
            with_memory=False,
        )
        return f"Saved snapshot {saved}."

    async def restore_sandbox(
        self,
        sandbox: SandboxName,
        snapshot: Annotated[str, Field(description="Name from snapshot_sandbox")],
    ) -> str:
        """Replace all files of a sandbox by those of a snapshot. Running commands are killed."""
        lost = await (await self._find(sandbox)).restore(snapshot)
        notes = "".join(f"\nNo longer running: {it}" for it in lost)
        return f"Restored sandbox {sandbox} from snapshot {snapshot}.{notes}"

    async def expose_port(
        self, sandbox: SandboxName, port: Annotated[int, Field(ge=1, le=65535)]
    ) -> str:
        """Make a server in the sandbox reachable for the user, and return a URL to open."""
        connection, record = await self._locate(sandbox)
        url = await self._expose(connection, record, port)
        if await PortForwarder(connection, record).wait_for_program(port, _LISTEN_SECONDS):
            return url
        return f"{url}\n[Nothing listens on port {port} yet. Start the server with run_command.]"

    # ── Commands ─────────────────────────────────────────────────────────────────────────────────

    async def run_command(
        self,
        sandbox: SandboxName,
        command: Annotated[str, Field(description="For bash, or sh if the image has no bash")],
        directory: Annotated[str, Field(description="Change to this directory first")] = "",
        wait_seconds: Seconds = 60,
        session: Annotated[str, Field(min_length=1, description="Name of the shell")] = "main",
    ) -> str:
        """Run a shell command, and return its output and exit status.

        The directory, variables and functions last from one command of a session to the next.
        For a server, or other long work, use a short wait_seconds: the command keeps running, and
        read_output returns its further output.
        """
        target = await self._find(sandbox)
        process = await target.start_exec(command, session=session, cwd=directory)
        async with _killed_when_cancelled(process):
            return describe(await read_summary(process, wait_seconds), process.id)

    async def run_code(
        self,
        sandbox: SandboxName,
        code: str,
        language: Literal["python", "javascript", "bash", "ruby", "perl"] = "python",
        wait_seconds: Seconds = 60,
        cpu_seconds: Annotated[float, Field(ge=0, description="CPU time limit; 0: none")] = 0,
    ) -> str:
        """Run a program, and return its output and exit status.

        Each call is a new process: variables do not remain, but files do.
        """
        program, from_input, from_argument = _INTERPRETERS[language]
        process = await commands.start(
            reference_of(await self._find(sandbox)),
            [program, *from_input],
            cpu_time=cpu_seconds or None,
            stdin=True,
            listed_argv=[program, from_argument, code[:_LISTED_CODE_MAX]],
        )
        async with _killed_when_cancelled(process):
            try:
                await process.write(code)
                await process.close_stdin()
            except PrismError as error:
                # If the command has ended, its output says why.
                if error.reason != "COMMAND_ENDED":
                    raise
            return describe(await read_summary(process, wait_seconds), process.id)

    async def read_output(
        self,
        sandbox: SandboxName,
        command_id: Annotated[str, Field(description="Command id from run_command or run_code")],
        start: Annotated[int, Field(ge=0, description="Position of the first byte")] = 0,
        wait_seconds: Seconds = 10,
    ) -> str:
        """Return further output of a command, which may still run."""
        process = await (await self._find(sandbox)).attach(command_id, after=start)
        try:
            return describe(await read_page(process, start, wait_seconds), command_id)
        finally:
            process.disconnect()

    async def stop_command(self, sandbox: SandboxName, command_id: str) -> str:
        """Kill a command that still runs, with all its processes."""
        process = await (await self._find(sandbox)).attach(command_id)
        try:
            await process.kill()
        finally:
            process.disconnect()
        return f"Killed {command_id}."

    # ── Files ────────────────────────────────────────────────────────────────────────────────────

    async def read_file(
        self,
        sandbox: SandboxName,
        path: FilePath,
        first_line: Annotated[int, Field(ge=1)] = 1,
    ) -> str | Image:
        """Return a text file starting at first_line, or an image such as a chart."""
        target = await self._find(sandbox)
        data = await target.files.read_bytes(path, limit=_FILE_BYTES_MAX)
        signature = _IMAGE_SIGNATURES.match(data)
        if signature and path.lower().endswith(_IMAGE_SUFFIXES):
            return Image(data=data, format=signature.lastgroup)
        lines = _split_lines(_decode(data, path))
        text, next_line = _take_lines(lines, first_line)
        if next_line <= len(lines):
            text += f"\n[{len(lines)} lines in total; go on with first_line={next_line}]"
        return text or f"[{path} has {len(lines)} lines]"

    async def write_file(self, sandbox: SandboxName, path: FilePath, content: str) -> str:
        """Write a text file. An existing file is replaced, and missing directories are created."""
        target = await self._find(sandbox)
        async with self._write_locks.setdefault(target.id, asyncio.Lock()):
            await target.files.write(path, content)
        return f"Wrote {path}."

    async def edit_file(
        self,
        sandbox: SandboxName,
        path: FilePath,
        old: Annotated[str, Field(min_length=1, description="Text that occurs exactly once")],
        new: Annotated[str, Field(description="What replaces it")],
    ) -> str:
        """Replace a part of a text file."""
        target = await self._find(sandbox)
        async with self._write_locks.setdefault(target.id, asyncio.Lock()):
            text = _decode(await target.files.read_bytes(path, limit=_FILE_BYTES_MAX), path)
            count = text.count(old)
            if count != 1:
                raise ToolError(
                    f"the old text occurs {count} times in {path}; it must occur exactly once"
                )
            if text.find(old, text.find(old) + 1) >= 0:
                raise ToolError(f"the old text matches overlapping places in {path}; add context")
            await target.files.write(path, text.replace(old, new))
        return f"Changed {path}."

    async def list_files(self, sandbox: SandboxName, path: FilePath = ".") -> str:
        """List a directory."""
        target = await self._find(sandbox)
        entries = await target.files.list(path)
        lines = [
            f"{each.name}/"
            if each.type == "directory"
            else f"{each.name}  {each.size_bytes:,} bytes"
            for each in entries[:_ENTRIES_MAX]
        ]
        _, next_line = _take_lines([f"{each}\n" for each in lines], 1)
        del lines[next_line - 1 :]
        if len(entries) > len(lines):
            lines.append(f"[at least {len(entries) - len(lines)} more; use run_command with ls]")
        return "\n".join(lines) or "[empty directory]"

    async def search_files(
        self,
        sandbox: SandboxName,
        pattern: Annotated[str, Field(description="Extended regular expression")],
        path: FilePath = ".",
        files: Annotated[
            str, Field(description='File names, such as "*.py"; needs GNU grep')
        ] = "*",
    ) -> str:
        """Search the text files below a directory, and return up to 20 matching lines of each."""
        argv = ["grep", "-rnIE", f"-m{_MATCHES_PER_FILE_MAX}"]
        if files != "*":  # BusyBox, as in Alpine, lacks this option
            argv.append(f"--include={files}")
        target = await self._find(sandbox)
        process = await target.start_exec([*argv, "-e", pattern, "--", path])
        async with _killed_when_cancelled(process):
            page = await read_page(process, 0, _SEARCH_SECONDS)
        if page.exit_code is None:
            await process.kill()
            text = page.beginning.decode(errors="replace")
            return f"{text}\n[The search is incomplete. Use fewer files, or a longer pattern.]"
        if page.reason == "NOT_FOUND":
            # The output tells a missing program from a missing working directory.
            why = page.beginning.decode(errors="replace").strip()
            raise ToolError(f"{why}; if the image has no grep, install it, or use another image")
        if page.exit_code not in _GREP_STATUSES:
            return f"{describe(page, process.id)}\n[The search is incomplete.]"
        return page.beginning.decode(errors="replace") or "No line matches."

    async def show_changes(
        self,
        sandbox: SandboxName,
        path: FilePath = "/",
        patch: Annotated[bool, Field(description="Show a unified diff, not only paths")] = False,
        first_line: Annotated[int, Field(ge=1)] = 1,
    ) -> str:
        """List the files that were added (A), changed (C) or deleted (D) since the start."""
        connection, record = await self._locate(sandbox)
        connection = connection.to(record)
        if patch:
            lines = await _read_patch(connection, record.id, path)
        else:
            request = files_pb2.ListChangesRequest(sandbox=record.id, path=path)
            changes = (await list_changes(connection, request, _FILE_BYTES_MAX)).changes
            lines = [f"{LETTERS.get(each.type, 'C')} {each.path}\n" for each in changes]
        text, next_line = _take_lines(lines, first_line)
        if next_line <= len(lines):
            text += f"\n[{len(lines)} lines in total; go on with first_line={next_line}]"
        return text or (f"[There are {len(lines)} lines]" if lines else "Nothing has changed.")

    async def _find(self, sandbox: str) -> AsyncSandbox:
        return AsyncSandbox(*await self._locate(sandbox))

    async def _locate(self, sandbox: str) -> tuple[Connection, pb.Sandbox]:
        """Find a sandbox, and tell the model if it has stopped because it was idle."""
        connection, record = await self._look_up(sandbox)
        if is_asleep(record) and record.state != pb.SANDBOX_STATE_PAUSED:
            notes.get([]).append(_WOKEN)
        return connection, record

    async def _look_up(self, sandbox: str) -> tuple[Connection, pb.Sandbox]:
        try:
            return await find_sandbox(self._connect(), sandbox)
        except NotFoundError as error:
            text = f"there is no sandbox {shlex.quote(sandbox)}"
            if error.cause not in ("", REQUESTED):
                text = error.message.removeprefix("sandbox: ")
            raise ToolError(f"{text}. See list_sandboxes, or create a new one") from None


async def _read_patch(connection: Connection, sandbox_id: str, path: str) -> list[str]:
    """Return the lines of a patch, in which binary files have only their names."""
    request = files_pb2.ReadChangesRequest(
        sandbox=sandbox_id, path=path, format=files_pb2.CHANGES_FORMAT_PATCH_WITHOUT_BINARIES
    )
    return _split_lines(await read_patch(connection, request, _FILE_BYTES_MAX))


@asynccontextmanager
async def _killed_when_cancelled(process: AsyncExec) -> AsyncIterator[None]:
    try:
        yield
    except SandboxRestoredError:
        raise  # the command is gone
    except BaseException:
        with suppress(PrismError):  # it would replace the cancellation or the first error
            await complete(process.kill)
        raise
    finally:
        process.disconnect()


def _decode(data: bytes, path: str) -> str:
    """Return the text of a file."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise ToolError(
            f"{path} is not a text file ({len(data):,} bytes); use run_command for it"
        ) from None


def _split_lines(text: str) -> list[str]:
    """Split a text as grep does. `str.splitlines` also splits at form feeds and the like."""
    return io.StringIO(text).readlines()


def _take_lines(lines: list[str], first: int) -> tuple[str, int]:
    """Return the lines that fit into a page, and the number of the line after them."""
    size = 0
    number = first
    while number <= len(lines):
        size += len(lines[number - 1].encode())
        if size > PAGE_BYTES and number > first:
            break
        number += 1
    text = "".join(lines[first - 1 : number - 1])
    if len(data := text.encode()) > PAGE_BYTES:
        text = data[:PAGE_BYTES].decode(errors="ignore")
        text += "\n[the rest of this long line is left out]"
    return text, number
