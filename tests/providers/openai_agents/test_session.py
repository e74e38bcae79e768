"""Commands, files, terminals and ports of a session."""

import asyncio
import io
import tarfile
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from agents.sandbox import Manifest
from agents.sandbox.entries import File
from agents.sandbox.errors import (
    ExecTimeoutError,
    ExecTransportError,
    ExposedPortUnavailableError,
    InvalidManifestPathError,
    PtySessionNotFoundError,
    WorkspaceArchiveReadError,
    WorkspaceArchiveWriteError,
    WorkspaceReadNotFoundError,
)
from agents.sandbox.manifest import Environment
from agents.sandbox.session import SandboxSession
from agents.sandbox.types import User

from prism_client import AsyncPrism, ClusterFaultError

StartSession = Callable[..., Awaitable[SandboxSession]]


async def read(session: SandboxSession, path: str) -> bytes:
    return (await session.read(Path(path))).read()


async def write(session: SandboxSession, path: str, data: bytes, **options: str) -> None:
    await session.write(Path(path), io.BytesIO(data), **options)


async def output(session: SandboxSession, command: str, **options: str) -> str:
    result = await session.exec(command, **options)
    assert result.ok(), result.stderr
    return result.stdout.decode().strip()


# ── Commands ─────────────────────────────────────────────────────────────────────────────────────


async def test_command_has_the_workspace_and_the_environment(start_session: StartSession) -> None:
    manifest = Manifest(environment=Environment(value={"COLOR": "blue"}))
    session = await start_session(manifest, env={"COLOR": "red", "SIZE": "7"})
    assert await output(session, "echo $PWD $COLOR $SIZE") == "/workspace blue 7"
    result = await session.exec("python3", "-c", "import sys; sys.exit('no ' + sys.argv[1])", "$X")
    assert result.exit_code == 1
    assert result.stderr == b"no $X\n"


async def test_bash_is_the_default_shell(session: SandboxSession) -> None:
    script = "set -o pipefail; source /dev/null && [[ a ]] && (exit 4) | true"
    for shell in (True, ["sh", "-c"]):  # the SDK's tool, with and without a login
        assert (await session.exec(script, shell=shell)).exit_code == 4
        assert (await session.pty_exec_start(script, shell=shell)).exit_code == 4


async def test_command_that_takes_too_long_is_killed(session: SandboxSession) -> None:
    with pytest.raises(ExecTimeoutError):
        await session.exec("sleep 4321", timeout=3)
    assert "4321" not in await output(
        session, "cat /proc/*/cmdline | tr '\\0' ' '", shell=["sh", "-c"]
    )
    # On a busy machine, a command waits for a CPU during most of so short a time.
    with pytest.raises((ExecTimeoutError, ClusterFaultError)):
        await session.exec("sleep 4321", timeout=0)


async def test_command_runs_as_a_user_of_the_manifest(start_session: StartSession) -> None:
    session = await start_session(Manifest(users=[User(name="ann")]))
    assert await output(session, "id -un", user="ann") == "ann"
    await session.exec("install -d -o ann notes")
    await write(session, "notes/a.txt", b"a", user="ann")
    assert await output(session, "stat -c %U notes/a.txt") == "ann"
    await session.exec("chmod 600 notes && chown root notes")
    with pytest.raises(WorkspaceArchiveReadError):
        await session.read(Path("notes/a.txt"), user="ann")
    with pytest.raises(WorkspaceArchiveWriteError, match="notes"):
        await write(session, "notes/b.txt", b"b", user="ann")
    with pytest.raises(ExecTransportError, match="no user 'bob'"):
        await session.exec("id", user="bob")


# ── Files ────────────────────────────────────────────────────────────────────────────────────────


async def test_files(start_session: StartSession) -> None:
    session = await start_session(Manifest(entries={"src/a.txt": File(content=b"one\n")}))
    assert await read(session, "src/a.txt") == b"one\n"
    assert await session.read_bounded(Path("src/a.txt"), max_bytes=2) == b"on"

    data = bytes(range(256)) * 10_000
    await write(session, "new/folder/-b c'\"", data)
    assert await read(session, "/workspace/new/folder/-b c'\"") == data
    assert [Path(each.path).name for each in await session.ls("new")] == ["folder"]
    with pytest.raises(WorkspaceReadNotFoundError):
        await read(session, "missing")
    with pytest.raises(WorkspaceReadNotFoundError):
        await session.read_bounded(Path("missing"), max_bytes=2)
    with pytest.raises(WorkspaceArchiveReadError):
        await read(session, "src")


async def test_changed_file_keeps_its_owner_and_mode(session: SandboxSession) -> None:
    await session.exec("echo old > run.sh && chmod 750 run.sh && chown 7:8 run.sh")
    await session.apply_patch({"type": "update_file", "path": "run.sh", "diff": "@@\n-old\n+new\n"})
    assert await output(session, "stat -c %a:%u:%g run.sh && cat run.sh") == "750:7:8\nnew"


async def test_paths_cannot_leave_the_workspace(session: SandboxSession) -> None:
    await session.exec("ln -s /etc/passwd link; ln -s /etc folder")
    for path in ("../etc/passwd", "/etc/passwd", "link", "folder/passwd"):
        with pytest.raises(InvalidManifestPathError):
            await read(session, path)
        with pytest.raises(InvalidManifestPathError):
            await write(session, path, b"")


async def test_named_pipe_blocks_nothing(session: SandboxSession) -> None:
    await session.exec("mkfifo pipe")
    with pytest.raises(WorkspaceArchiveReadError):
        await read(session, "pipe")
    with pytest.raises(WorkspaceArchiveReadError):
        await session.read_bounded(Path("pipe"), max_bytes=1)
    with pytest.raises(WorkspaceArchiveWriteError):
        await write(session, "pipe", b"x")


async def test_archive_that_leaves_the_workspace_is_refused(session: SandboxSession) -> None:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("../evil"))
    archive.seek(0)
    with pytest.raises(WorkspaceArchiveWriteError):
        await session.hydrate_workspace(archive)
    with pytest.raises(WorkspaceArchiveWriteError):
        await session.hydrate_workspace(io.BytesIO(b"no archive"))


async def test_hard_link_to_a_file_outside_the_archive_is_refused(session: SandboxSession) -> None:
    await session.exec("touch existing")
    link = tarfile.TarInfo("link")
    link.type = tarfile.LNKTYPE
    link.linkname = "existing"
    with pytest.raises(WorkspaceArchiveWriteError):
        await session.hydrate_workspace(io.BytesIO(link.tobuf() + bytes(1024)))


async def test_files_and_the_stored_workspace_have_limits(
    session: SandboxSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = "prism_client.integrations.openai_agents.session._WORKSPACE_BYTES_MAX"
    monkeypatch.setattr(limit, 1_000_000)
    await session.exec("truncate -s 65M huge")
    for call in (session.persist_workspace, lambda: read(session, "huge")):
        with pytest.raises(WorkspaceArchiveReadError) as raised:
            await call()
        assert raised.value.cause.reason == "FILE_TOO_LARGE"
    await session.exec("rm huge")
    (await session.persist_workspace()).close()


async def test_workspace_is_stored_while_a_program_writes(session: SandboxSession) -> None:
    await session.exec("(while :; do date >> log; done) > /dev/null 2>&1 &")
    await session.exec("head -c 30000000 /dev/zero > zeros")
    archive = await session.persist_workspace()
    with tarfile.open(fileobj=archive) as tar:
        assert {"./log", "./zeros"} <= set(tar.getnames())


# ── Commands that go on running ──────────────────────────────────────────────────────────────────


async def test_terminal(session: SandboxSession) -> None:
    update = await session.pty_exec_start("python3 -iq", tty=True, yield_time_s=0.5)
    number = update.process_id
    assert number is not None
    text = b""
    while b"42" not in text:
        update = await session.pty_write_stdin(session_id=number, chars="6 * 7\n")
        text += update.output
    update = await session.pty_write_stdin(session_id=number, chars="\x04", yield_time_s=20)
    assert update.process_id is None
    assert update.exit_code == 0
    with pytest.raises(PtySessionNotFoundError):
        await session.pty_write_stdin(session_id=number, chars="")


async def test_command_without_terminal_goes_on(session: SandboxSession) -> None:
    await session.exec("mkfifo go")
    update = await session.pty_exec_start("echo a; read x < go; echo b; kill -9 $$", yield_time_s=0)
    assert update.process_id is not None
    with pytest.raises(RuntimeError, match="stdin is not available"):
        await session.pty_write_stdin(session_id=update.process_id, chars="x")
    await session.exec("echo > go")
    end = await session.pty_write_stdin(session_id=update.process_id, chars="")
    assert update.output + end.output == b"a\nb\n"
    assert end.exit_code == 137


async def test_endless_output_fills_no_memory(session: SandboxSession) -> None:
    update = await session.pty_exec_start("yes", yield_time_s=1, max_output_tokens=50)
    assert update.process_id is not None
    assert 0 < len(update.output) < 1000
    await session.pty_terminate_all()
    assert "yes" not in await output(session, "cat /proc/*/comm")


# ── Ports ────────────────────────────────────────────────────────────────────────────────────────


async def test_exposed_port(start_session: StartSession) -> None:
    session = await start_session(exposed_ports=(8000,))
    await write(session, "page", b"hello")
    await session.pty_exec_start("python3 -m http.server 8000", yield_time_s=0)
    endpoint = await session.resolve_exposed_port(8000)
    assert await session.resolve_exposed_port(8000) == endpoint
    answer = b""
    while not answer:  # until the server listens
        reader, writer = await asyncio.open_connection(endpoint.host, endpoint.port)
        writer.write(b"GET /page HTTP/1.0\r\n\r\n")
        try:
            answer = await reader.read()
        except ConnectionResetError:
            await asyncio.sleep(0.05)
        writer.close()
    assert answer.endswith(b"\r\n\r\nhello")
    with pytest.raises(ExposedPortUnavailableError):
        await session.resolve_exposed_port(8001)


async def test_the_checks_of_paths_are_no_steps(
    start_session: StartSession, prism: AsyncPrism
) -> None:
    session = await start_session(history="1h")
    sandbox = await prism.connect(session.state.sandbox_id)
    before = len(await sandbox.history())
    await session.write(Path("a"), io.BytesIO(b"text"))
    await session.exec("cat a")
    steps = (await sandbox.history())[before:]
    assert [each.command for each in steps] == ["write /workspace/a", "cat a"]
