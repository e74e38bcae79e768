"""The clients of OpenSSH, with a real sandbox."""

import asyncio
import os
import pty
import re
import shlex
import shutil
import signal
import subprocess
import termios
from collections.abc import AsyncIterator
from pathlib import Path

import asyncssh
import pytest
import pytest_asyncio

from prism_client import AsyncSandbox, WrongStateError
from tests import needs
from tests.integration.reverse_forwards import ASK, upper_case_server
from tests.integration.ssh_clients import Ssh
from tests.rigs.programs import run_program
from tests.rigs.shared import Project
from tests.rigs.waiting import until

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    needs.programs("ssh"),
]


#: Prints the size of the terminal at the start, and after each change. Without the trap of INT,
#: bash ignores a SIGINT that arrives while `stty` ends.
_SHOW_SIZES = "trap 'stty size' WINCH; trap 'exit 130' INT; stty size; while :; do sleep 0.1; done"


@pytest.fixture(scope="module")
def project(file_project: Project) -> Project:
    """The tests share a sandbox, and a connection to it."""
    return file_project


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def sandbox(project: Project) -> AsyncIterator[AsyncSandbox]:
    async with project.client() as prism, prism.create(name="web") as made:
        yield made


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ssh(
    project: Project, sandbox: AsyncSandbox, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[Ssh]:
    made = Ssh(tmp_path_factory.mktemp("home"), project.api, project.name)
    # It goes to the background when others can use it.
    master = await made.start("ssh", *made.shared, "-MNf", "web.prism", stderr=subprocess.DEVNULL)
    assert await master.wait() == 0
    yield made
    assert (await made.run("ssh", "-O", "exit", "web.prism"))[0] == 0


async def test_a_command_has_its_streams_user_and_exit_status(
    ssh: Ssh, sandbox: AsyncSandbox
) -> None:
    script = "id -u; echo $USER $SHELL; cat; echo problem >&2; exit 7"
    result = await ssh.run("ssh", "nobody@web.prism", script, stdin=b"input")
    assert result == (7, "65534\nnobody /bin/sh\ninput", "problem\n")  # nobody has no shell
    assert (await sandbox.execs())[-1].command == ("sh", "-c", script), "not the shell around it"
    names = await ssh.run("ssh", "web.prism", "echo $USER $LOGNAME; printenv SHELL")
    assert names == (0, "root root\n/bin/bash\n", "")


async def test_a_program_reaches_this_machine_until_the_forward_is_cancelled(ssh: Ssh) -> None:
    async with upper_case_server() as port:
        forward = ("-R", f"8000:127.0.0.1:{port}", "web.prism")
        assert await ssh.run("ssh", *forward, f"{ASK}; {ASK}") == (0, "HELLO\n" * 2, "")
        assert (await ssh.run("ssh", "-O", "cancel", *forward))[0] == 0
        assert (await ssh.run("ssh", "web.prism", f"while {ASK}; do sleep 0.1; done"))[0] == 0


async def test_a_terminal_passes_keys_and_its_size(ssh: Ssh, sandbox: AsyncSandbox) -> None:
    terminal, other_end = pty.openpty()
    termios.tcsetwinsize(other_end, (33, 77))
    streams = {"stdin": other_end, "stdout": other_end, "stderr": other_end}
    client = await ssh.start("ssh", "-tt", "web.prism", _SHOW_SIZES, **streams)
    seen = b""
    async with asyncio.timeout(60):
        while b"33 77" not in seen:
            seen += await asyncio.to_thread(os.read, terminal, 4096)
        termios.tcsetwinsize(other_end, (44, 88))
        client.send_signal(signal.SIGWINCH)
        while b"44 88" not in seen:
            seen += await asyncio.to_thread(os.read, terminal, 4096)
    os.write(terminal, b"\x03")
    async with asyncio.timeout(60):
        assert await client.wait() == 128 + signal.SIGINT
    os.close(other_end)
    os.close(terminal)


async def test_a_command_gets_a_signal(ssh: Ssh, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in ssh.environment.items():
        monkeypatch.setenv(name, value)
    # OpenSSH's client cannot send signals.
    async with asyncssh.connect("web.prism", config=[ssh.config], known_hosts=None) as client:
        process = await client.create_process(
            "trap 'exit 7' TERM; echo; while :; do sleep 0.1; done"
        )
        await process.stdout.readline()
        process.terminate()
        assert (await process.wait()).exit_status == 7


async def test_a_command_ends_with_its_client(ssh: Ssh, sandbox: AsyncSandbox) -> None:
    pipe = asyncio.subprocess.PIPE
    script = "nohup sleep 4001 >/dev/null 2>&1 & echo started; sleep 4002"
    client = await ssh.start("ssh", "web.prism", script, stdout=pipe, stdin=pipe)
    assert client.stdout is not None
    async with asyncio.timeout(60):
        assert await client.stdout.readline() == b"started\n"
    # Until nohup has started its program, SIGHUP would still end it.
    await sandbox.exec("until ps ax -o args | grep -qx 'sleep 4001'; do sleep 0.01; done")
    client.kill()
    await client.wait()
    async with asyncio.timeout(60):
        while "4002" in (found := (await sandbox.exec("ps ax -o args")).stdout):
            pass
    assert "sleep 4001" in found


async def test_copies_of_a_directory_are_equal(
    ssh: Ssh, sandbox: AsyncSandbox, tmp_path: Path
) -> None:
    source = tmp_path / "source"
    (source / "sub").mkdir(parents=True)
    (source / "large").write_bytes(os.urandom(3_000_000))
    (source / "sub" / "empty").touch()
    (source / "sub" / "tool").write_text("exit")
    (source / "sub" / "tool").chmod(0o750)
    os.utime(source / "sub" / "tool", (1_500_000_000, 1_500_000_000))
    for flags, name in (("-rp", "new"), ("-Orp", "old")):  # the two protocols of scp
        for paths in (
            (str(source), f"web.prism:{name}"),
            (f"web.prism:{name}", str(tmp_path / name)),
        ):
            assert await ssh.run("scp", flags, *paths) == (0, "", "")
        tool = tmp_path / name / "sub" / "tool"
        assert tool.stat().st_mtime == 1_500_000_000
        assert tool.stat().st_mode & 0o777 == 0o750
        assert (tmp_path / name / "large").read_bytes() == (source / "large").read_bytes()
        assert (tmp_path / name / "sub" / "empty").read_bytes() == b""
    # A second copy replaces a longer file.
    for name in ("tool", "empty"):
        assert (await ssh.run("scp", str(source / "sub" / name), "web.prism:/tmp/tool"))[0] == 0
    assert (await sandbox.exec("stat -c %s /tmp/tool")).stdout == "0\n"


async def test_logs_have_commands_but_not_the_data_of_transfers(
    ssh: Ssh, sandbox: AsyncSandbox, project: Project, tmp_path: Path
) -> None:
    def run(*argv: str) -> str:
        environment = ssh.environment | {"GIT_SSH_COMMAND": shlex.join(["ssh", *options])}
        return run_program(*argv, env=environment, cwd=tmp_path, timeout_s=60).stdout

    options = ("-F", str(ssh.config), *ssh.shared)
    script = (
        "echo before-transfers; git init -q /tmp/repo && cd /tmp/repo && echo transferred >file && "
        "git add file && git -c user.name=a -c user.email=a@b commit -qm first"
    )
    for argv in (
        ("ssh", *options, "web.prism", script),
        ("git", "clone", "-q", "web.prism:/tmp/repo"),
        ("git", "-C", "repo", "push", "-q", "origin", "HEAD:refs/heads/pushed"),
        ("scp", *options, "web.prism:/tmp/repo/file", "new"),
        ("scp", "-O", *options, "web.prism:/tmp/repo/file", "old"),
    ):
        await asyncio.to_thread(run, *argv)
    assert project.prismctl("logs", "web").stdout.endswith("before-transfers\n")

    push = (await sandbox.execs())[-1]
    assert push.command[-1] == "git-receive-pack '/tmp/repo'", "it is not a helper command"
    assert "unpack ok" in project.run(f"logs web --exec {push.id}")


async def test_scp_finds_home_directories(ssh: Ssh, sandbox: AsyncSandbox, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("text")
    for flags, target in (((), "~root/new"), (("-O",), "~/old")):
        arguments = (*flags, str(tmp_path / "file"), f"web.prism:{target}")
        assert await ssh.run("scp", *arguments) == (0, "", "")
    assert await ssh.run("ssh", "web.prism", "cat ~/new ~/old") == (0, "texttext", "")


async def test_names_change_over_sftp(ssh: Ssh, sandbox: AsyncSandbox) -> None:
    batch = "mkdir d\nln -s b d/link\nrename d e\nln -s x e/link\nchmod 700 e\nls -l"
    batch += "\nput /etc/passwd owned"
    batch = "\n".join(f"-{line}" for line in batch.splitlines())  # go on after errors
    arguments = ("-b", "-", "nobody@web.prism:/tmp")
    status, output, errors = await ssh.run("sftp", *arguments, stdin=batch.encode())
    assert status == 0
    assert errors.count("Failure") == 1  # the second link exists
    assert any(re.match("drwx------ .* nobody .* e$", line) for line in output.splitlines())
    command = "stat -c '%U %N' /tmp/e/link /tmp/owned"
    found = await ssh.run("ssh", "web.prism", command)
    assert found == (0, "nobody '/tmp/e/link' -> 'b'\nnobody '/tmp/owned'\n", "")


async def test_sftp_replaces_and_removes_only_what_it_is_asked_to(
    ssh: Ssh, sandbox: AsyncSandbox
) -> None:
    await sandbox.exec("mkdir -p /tmp/n/empty /tmp/n/full; cd /tmp/n; touch a full/b", check=True)
    refused = "-rmdir full\n-rmdir a\n-rename -l a full/b\n-ln a full\n"
    batch = f"{refused}rmdir empty\nln a c\nrename -l c d".encode()
    status, _, errors = await ssh.run("sftp", "-b", "-", "web.prism:/tmp/n", stdin=batch)
    found = (await sandbox.exec("cd /tmp/n; echo * */*; stat -c %h a")).stdout
    assert status == 0, errors
    assert found == "a d full full/b\n2\n", errors


async def test_a_copy_that_cannot_begin_says_why(
    ssh: Ssh, sandbox: AsyncSandbox, tmp_path: Path
) -> None:
    (tmp_path / "file").touch()
    status, _, errors = await ssh.run("scp", str(tmp_path / "file"), "nosuch@web.prism:")
    assert status == 1
    assert "the sandbox has no user 'nosuch'" in errors


async def test_one_connection_serves_commands_and_ports(
    ssh: Ssh, sandbox: AsyncSandbox, tmp_path: Path
) -> None:
    server = (
        "import socket; s = socket.create_server(('127.0.0.1', 7000)); print('up', flush=True)\n"
    )
    server += "c = s.accept()[0]; c.sendall(c.makefile('rb').read().upper())"
    process = await sandbox.start_exec(["python3", "-c", server])
    assert await anext(aiter(process.lines())) == "up"
    local = tmp_path / "socket"
    forward = ("-O", "forward", "-L", f"{local}:localhost:7000", "web.prism")
    assert (await ssh.run("ssh", *forward))[0] == 0
    async with asyncio.timeout(60):
        reader, writer = await asyncio.open_unix_connection(local)
        writer.write(b"hello")
        results = await asyncio.gather(
            *(ssh.run("ssh", "web.prism", f"echo {number}") for number in range(5))
        )
        assert results == [(0, f"{number}\n", "") for number in range(5)]
        writer.write_eof()
        assert await reader.read() == b"HELLO"
        writer.close()


#: Answers each connection to port 7000 with a word.
_GREETER = (
    "import socket\ns = socket.create_server(('127.0.0.1', 7000))\n"
    "while True:\n with s.accept()[0] as c: c.sendall(b'hello')"
)


async def test_ssh_wakes_what_a_request_wakes(ssh: Ssh, project: Project, tmp_path: Path) -> None:
    async with (
        project.client() as prism,
        prism.create(
            name="waking", wake_on_request=True, start_command=["python3", "-c", _GREETER]
        ) as box,
    ):
        await box.exec("git init -q repo && echo text > file", check=True)
        await box.stop()
        # This connection stays, as that of an editor does, and has the later sessions.
        master = ("-oControlMaster=yes", "-oControlPersist=60", "root@waking.prism", "true")
        first = await ssh.start("ssh", *ssh.shared, *master, stderr=subprocess.DEVNULL)
        assert await first.wait() == 0
        host = "root@waking.prism"
        shell = shlex.join(["ssh", "-F", str(ssh.config), *ssh.shared])

        async def run(*argv: str) -> None:
            await asyncio.to_thread(run_program, *argv, env=ssh.environment)

        for halt in (box.pause, box.stop):
            copy = tmp_path / halt.__name__
            for program, arguments, stdin, output in (
                ("ssh", [host, "cat file"], b"", "text\n"),
                ("scp", [f"{host}:file", str(copy)], b"", ""),
                ("scp", ["-O", str(copy), f"{host}:back"], b"", ""),
                ("sftp", ["-b-", host], b"@rm back\n", ""),
                ("ssh", ["-W", "localhost:7000", host], b"", "hello"),  # the channel of -L
            ):
                await halt()
                assert await ssh.run(program, *arguments, stdin=stdin) == (0, output, ""), arguments
                await until(lambda: is_ready(box))
        await box.pause()
        await run("git", "-c", f"core.sshCommand={shell}", "ls-remote", f"{host}:repo")
        if shutil.which("rsync"):
            await box.pause()
            await run("rsync", "-e", shell, f"{host}:file", str(tmp_path / "synced"))

        # A forwarded port wakes it too, but not before a connection; a command does not.
        await box.stop()
        async with box.forward(7000) as address:
            with pytest.raises(WrongStateError):
                await box.exec("true")
            reader, writer = await asyncio.open_connection(*address.split(":"))
            assert await reader.read() == b"hello"
            writer.close()
        await until(lambda: is_ready(box))

        await box.update(labels={"prism/wake": ""})
        await box.pause()
        status, _, errors = await ssh.run("ssh", host, "true")
        assert status == 255
        assert "resume" in errors
        assert (await ssh.run("ssh", "-W", "localhost:7000", host))[0] == 255
        assert (await box.info()).state == "PAUSED"
        await ssh.run("ssh", "-O", "exit", host)


async def is_ready(sandbox: AsyncSandbox) -> bool:
    return (await sandbox.info()).state == "READY"


@pytest.mark.parametrize(
    ("client", "line"), [(("ssh", "-T"), b"pwd\n"), (("sftp", "-b-"), b"@pwd\n")]
)
async def test_an_open_session_keeps_a_sandbox_from_being_idle(
    ssh: Ssh, project: Project, client: tuple[str, str], line: bytes, slack: float
) -> None:
    pipe = asyncio.subprocess.PIPE
    idle_s = 2 * slack
    async with project.client() as prism, prism.create(idle_timeout=idle_s) as box:
        async with box.start_exec("sleep 1000"):  # until the session is open
            session = await ssh.start(*client, f"{box.name}.prism", stdin=pipe, stdout=pipe)
            assert session.stdin is not None
            assert session.stdout is not None
            session.stdin.write(line)
            assert b"/workspace" in await session.stdout.readline()
        await asyncio.sleep(2 * idle_s)  # the user does nothing
        assert await is_ready(box)
        await session.communicate(b"\n")

        async def is_gone() -> bool:
            return all(each.id != box.id for each in await prism.sandboxes())

        await until(is_gone)
