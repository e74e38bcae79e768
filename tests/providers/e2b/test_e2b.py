"""E2B's own packages, with a gateway instead of E2B's service."""

import urllib.request
from collections.abc import Iterator

import pytest
from e2b import AsyncSandbox, CommandExitException, SandboxNotFoundException
from e2b.exceptions import SandboxNotRunningException
from e2b.sandbox.filesystem.filesystem import WriteEntry
from e2b.sandbox.filesystem.watch_handle import FilesystemEvent
from e2b_code_interpreter import Sandbox


@pytest.fixture(scope="module")
def sandbox() -> Iterator[Sandbox]:
    with Sandbox.create(metadata={"test": "e2b", "text": "a b"}, envs={"WORD": "hi"}) as sandbox:
        yield sandbox


def test_commands_run_as_the_user(sandbox: Sandbox) -> None:
    result = sandbox.commands.run("whoami; pwd; echo $WORD")
    assert result.stdout == "user\n/home/user\nhi\n"
    with pytest.raises(CommandExitException) as failure:
        sandbox.commands.run("echo no >&2; exit 3")
    assert failure.value.exit_code == 3
    assert failure.value.stderr == "no\n"
    assert sandbox.commands.run("id -u", user="root").stdout == "0\n"


def test_input_reaches_a_command_in_the_background(sandbox: Sandbox) -> None:
    command = sandbox.commands.run("cat", background=True, stdin=True)
    assert command.pid in [each.pid for each in sandbox.commands.list()]
    command.send_stdin("one ")
    sandbox.commands.send_stdin(command.pid, "two")
    command.close_stdin()
    assert command.wait().stdout == "one two"


def test_a_command_says_that_its_sandbox_was_killed() -> None:
    with Sandbox.create() as sandbox:
        command = sandbox.commands.run("sleep 600", background=True)
    with pytest.raises(SandboxNotRunningException, match=r"^the sandbox was killed"):
        command.wait()


def test_files(sandbox: Sandbox) -> None:
    files = sandbox.files
    files.write_files([WriteEntry(path=f"dir/{name}", data=name * 3) for name in "ab"])
    assert [each.path for each in files.list("dir")] == ["/home/user/dir/a", "/home/user/dir/b"]
    watch = files.watch_dir("dir")
    files.rename("dir/a", "dir/c")
    assert files.read("dir/c") == "aaa"
    assert files.get_info("dir/c").owner == "user"
    events: list[FilesystemEvent] = []
    while not events:
        events = watch.get_new_events()
    assert events[0].name == "a"
    watch.stop()
    with urllib.request.urlopen(sandbox.download_url("dir/b")) as answer:
        assert answer.read() == b"bbb"


def test_a_terminal(sandbox: Sandbox) -> None:
    from e2b import PtySize

    terminal = sandbox.pty.create(PtySize(rows=24, cols=80))
    sandbox.pty.resize(terminal.pid, PtySize(rows=24, cols=100))
    sandbox.pty.send_stdin(terminal.pid, b"stty size; exit\n")
    output = bytearray()
    terminal.wait(on_pty=output.extend)
    assert b"24 100" in output


def test_pause_and_fork(sandbox: Sandbox) -> None:
    sandbox.files.write("state", "1")
    sandbox.pause()
    assert not sandbox.is_running()
    sandbox.connect()
    assert sandbox.is_running()
    [fork] = sandbox.fork()
    assert isinstance(fork, Sandbox)
    with fork:
        assert fork.files.read("state") == "1"
        assert fork.get_info().metadata == {"test": "e2b", "text": "a b"}
    with pytest.raises(SandboxNotFoundException):
        Sandbox.get_info(fork.sandbox_id)


def test_code_keeps_its_variables(sandbox: Sandbox) -> None:
    sandbox.run_code("x = 6")
    assert sandbox.run_code("print(x); x * 7").text == "42"
    error = sandbox.run_code("1 / 0").error
    assert error is not None
    assert error.name == "ZeroDivisionError"


async def test_asyncio() -> None:
    async with await AsyncSandbox.create() as sandbox:
        lines: list[str] = []
        await sandbox.commands.run("echo a; echo b", on_stdout=lines.append)
        assert "".join(lines) == "a\nb\n"
