"""File calls on hostile files: the agent never leaves the root of the sandbox."""

import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2

from tests import needs
from tests.rigs.agent.file_calls import (
    describe,
    make_directory,
    move,
    names,
    read,
    remove,
    write,
)
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import pause, resume
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until
from tests.security.namespaces.users import both_users

pytestmark = SHARED_LOOP


SECRET = b"of the host\n"
#: Targets of symlinks in the sandbox, which the agent is then asked to read and write. `{secret}`
#: is the path of a file of the host.
LINKS = {
    "absolute": "{secret}",
    "relative": "../../../../../..{secret}",
    "proc_self_root": "/proc/self/root{secret}",
    "proc_1_root": "/proc/1/root{secret}",
    "proc_thread_self": "/proc/thread-self/root{secret}",
    "proc_fd": "/proc/self/fd/0",
    "proc_cwd": "/proc/self/cwd/x",
    "memory": "/proc/1/mem",
    "environment": "/proc/1/environ",
    "core_pattern": "/proc/sys/kernel/core_pattern",
    "sysrq": "/proc/sysrq-trigger",
    "null": "/dev/null",
    "zero": "/dev/zero",
    "terminal": "/dev/pts/ptmx",
    "fifo": "/workspace/fifo",
}


def threads_of(pid: int) -> list[dict[str, str]]:
    texts = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):  # the thread has ended
            texts.append((task / "status").read_text())
    return [dict(line.split(":", 1) for line in text.splitlines() if ":" in line) for text in texts]


@pytest.fixture
def secret() -> Iterator[Path]:
    """A file of the host that every user may read, at a path that sandboxes do not have."""
    with tempfile.TemporaryDirectory(prefix="prism-secret-", dir="/var/tmp") as directory:
        path = Path(directory, "file")
        path.write_bytes(SECRET)
        path.chmod(0o644)
        path.parent.chmod(0o755)
        yield path
        assert path.read_bytes() == SECRET
        assert os.listdir(directory) == ["file"]


async def code_of(call: Coroutine[Any, Any, Any]) -> grpc.StatusCode:
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return error.code()
    return grpc.StatusCode.OK


@both_users
async def test_file_calls_do_not_follow_links_or_open_special_files(
    agent: AgentProcess, sandbox: str, secret: Path
) -> None:
    await agent.run(sandbox, ["mkfifo", "/workspace/fifo"])
    refused = (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.NOT_FOUND)
    for name, template in LINKS.items():
        target = template.format(secret=secret)
        await agent.run(sandbox, ["ln", "-s", target, f"/workspace/{name}"])
        for path in (f"/workspace/{name}", target):
            assert await code_of(read(agent, sandbox, path)) in refused, path
            assert await code_of(write(agent, sandbox, path, b"x")) in refused, path


@both_users
async def test_parent_directories_end_at_the_sandboxs_root(
    agent: AgentProcess, sandbox: str, secret: Path
) -> None:
    inside = await agent.run(sandbox, ["cat", "/etc/hostname"])
    up = "/.." * 40
    assert (
        await read(agent, sandbox, f"{up}/etc/hostname") == inside.stdout == f"{sandbox}\n".encode()
    )
    assert await read(agent, sandbox, f"/workspace{up}/etc/hostname") == inside.stdout
    assert await code_of(read(agent, sandbox, f"{up}{secret}")) is grpc.StatusCode.NOT_FOUND
    listed = await names(agent, sandbox, f"/workspace{up}")
    assert f"/workspace{up}/workspace" in listed


@needs.root
async def test_file_calls_have_the_permissions_of_the_sandboxs_root(
    agent: AgentProcess, sandbox: str
) -> None:
    """They change the sandbox's own copy of system files, but nothing that the host provides."""
    before = os.stat("/usr/bin/env"), sorted(os.listdir("/usr"))
    await agent.run(sandbox, ["sh", "-c", "echo x > f; chmod 0 f; chown 7:7 f"])
    assert await read(agent, sandbox, "/workspace/f") == b"x\n"
    await write(agent, sandbox, "/usr/bin/env", b"mine")
    await make_directory(agent, sandbox, "/usr/new")
    owner = await agent.run(sandbox, ["stat", "-c", "%u:%g", "/usr/bin/env", "/usr/new"])
    assert owner.stdout == b"0:0\n0:0\n"
    assert (os.stat("/usr/bin/env"), sorted(os.listdir("/usr"))) == before
    for call in (
        write(agent, sandbox, "/sys/x", b""),
        write(agent, sandbox, "/sys/devices/system/cpu/online", b"0"),
        remove(agent, sandbox, "/sys/devices", recursive=True),
        remove(agent, sandbox, "/sys", recursive=True),
        move(agent, sandbox, "/sys/devices/system/cpu/online", "/sys/x"),
    ):
        assert await code_of(call) is grpc.StatusCode.FAILED_PRECONDITION


async def test_file_calls_do_not_wait_for_a_paused_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    """Its supervisor answers some files in /proc and /sys. A hanging call would block others."""
    needs.cgroups.check()
    answered = ("/proc/meminfo", "/proc/cpuinfo", "/sys/devices/system/cpu/online")
    for number, target in enumerate(answered):
        await agent.run(sandbox, ["ln", "-s", target, f"/workspace/{number}"])
    await pause(control_plane, sandbox)
    for number, target in enumerate(answered):
        for path in (target, f"/workspace/{number}"):
            assert await code_of(read(agent, sandbox, path)) is grpc.StatusCode.FAILED_PRECONDITION
    await resume(control_plane, sandbox)


@both_users
async def test_file_calls_do_not_unmount_file_systems(agent: AgentProcess, sandbox: str) -> None:
    """Removing a mount point from another mount namespace would unmount what is there."""
    mounts = (await agent.run(sandbox, ["cat", "/proc/mounts"])).stdout
    await agent.run(sandbox, ["ln", "-s", "/", "/workspace/root"])
    for call in (
        remove(agent, sandbox, "/proc"),
        remove(agent, sandbox, "/workspace/root/proc"),
        remove(agent, sandbox, "/dev/shm", recursive=True),
        remove(agent, sandbox, "/dev", recursive=True),
        move(agent, sandbox, "/usr", "/rsu"),
        move(agent, sandbox, "/workspace", "/proc"),
    ):
        assert await code_of(call) is grpc.StatusCode.FAILED_PRECONDITION
    assert (await agent.run(sandbox, ["cat", "/proc/mounts"])).stdout == mounts


@needs.root
async def test_file_threads_can_only_change_files(agent: AgentProcess, sandbox: str) -> None:
    """They keep four capabilities of the agent, and act as the sandbox's root."""
    await write(agent, sandbox, "/workspace/f", (bytes(1 << 20) for _ in range(30)))
    request = sandbox_pb2.ReadFileRequest(sandbox=sandbox, path="/workspace/f")
    call = agent.stub.ReadFile(request)
    await call.read()
    found: list[dict[str, str]] = []

    def only_the_readers() -> bool:
        found[:] = [each for each in threads_of(agent.pid) if each["Uid"].split()[3] != "0"]
        return len(found) == 1

    await until(only_the_readers)  # the thread of the write call has ended
    call.cancel()
    chown = 1 << 0
    dac_override = 1 << 1
    fowner = 1 << 3
    fsetid = 1 << 4
    for name in ("CapPrm", "CapEff"):
        assert int(found[0][name], 16) == chown | dac_override | fowner | fsetid
    for name in ("CapInh", "CapAmb"):
        assert int(found[0][name], 16) == 0
    root = agent.traces(sandbox).uid
    assert found[0]["Uid"].split() == found[0]["Gid"].split() == [str(root)] * 4


#: Replaces files and directories by links to the host's secret, and back, as fast as possible.
_RACE = """
import ctypes, os, threading
libc = ctypes.CDLL(None)
secret = {secret!r}
os.makedirs('d' + os.path.dirname(secret))
for name in ('d' + secret, 'f', 'g'): open(name, 'w').write('mine')
links = {'root': '/proc/self/root', 'up': '/../../../..', 'init': '/proc/1/root', 'l': secret,
         'magic': '/proc/1/root' + secret}
for name, target in links.items(): os.symlink(target, name)
os.makedirs('fds/var'); os.symlink('/proc/self/fd', 'open')
def swap(a, b):
    while True: libc.renameat2(-100, a, -100, b, 2)
def link():
    while True:
        try: os.link('f', 'h'); os.unlink('h'); os.link('magic', 'h', follow_symlinks=False)
        except OSError: pass
        try: os.unlink('h')
        except OSError: pass
pairs = (b'd', b'root'), (b'f', b'l'), (b'd/var', b'up'), (b'd', b'init'), (b'g', b'magic')
for pair in (*pairs, (b'fds', b'open')):
    threading.Thread(target=swap, args=pair, daemon=True).start()
threading.Thread(target=link, daemon=True).start()
print('up', flush=True); import time; time.sleep(60)
"""


async def test_racing_renames_and_links_never_reach_the_host(
    agent: AgentProcess, sandbox: str, secret: Path
) -> None:
    """The calls have the right to change any file of the host, but find only the sandbox's."""
    program = _RACE.replace("{secret!r}", repr(str(secret)))
    call = agent.start_exec(sandbox, ["python3", "-c", program])
    await call.read_until(b"up\n")
    contents: set[bytes] = set()
    codes: set[grpc.StatusCode] = set()
    there = "/workspace"
    beside = f"{there}/d{secret.parent}"
    calls: list[Callable[[], Coroutine[Any, Any, Any]]] = [
        lambda: write(agent, sandbox, f"{beside}/new", b"x"),
        lambda: write(agent, sandbox, f"{there}/d{secret}", b"mine"),
        lambda: write(agent, sandbox, f"{there}/f", b"mine"),
        lambda: write(agent, sandbox, f"{there}/g", b"mine"),
        lambda: write(agent, sandbox, f"{there}/fds/3", b"x"),
        lambda: make_directory(agent, sandbox, f"{beside}/deep/er", parents=True),
        lambda: move(agent, sandbox, f"{beside}/new", f"{beside}/new-2"),
        lambda: move(agent, sandbox, f"{there}/d{secret}", f"{there}/taken"),
        lambda: move(agent, sandbox, f"{there}/taken", f"{there}/d{secret}"),
        lambda: remove(agent, sandbox, f"{beside}/deep", recursive=True),
        lambda: names(agent, sandbox, beside),
    ]

    async def attempt(path: str) -> None:
        try:
            contents.add(await read(agent, sandbox, path))
        except grpc.aio.AioRpcError as error:
            codes.add(error.code())

    until_s = time.monotonic() + 2
    while time.monotonic() < until_s or b"mine" not in contents:
        for path in (f"d{secret}", "f", "g", "h", f"up{secret}", f"init{secret}", "fds/0"):
            await attempt(f"{there}/{path}")
        for make_call in calls:
            codes.add(await code_of(make_call()))
    call.cancel()
    assert grpc.StatusCode.UNKNOWN not in codes
    assert contents <= {b"mine", b"x", b""}


async def test_deep_tree_is_refused_and_wide_tree_is_removed(
    agent: AgentProcess, sandbox: str
) -> None:
    program = (
        "import os\n"
        "for i in range(400): os.mkdir('d'); os.chdir('d')\n"
        "os.chdir('/workspace'); os.mkdir('w')\n"
        "for i in range(11000): open(f'w/{i}', 'w').close()"
    )
    await agent.python(sandbox, program)
    deep = await code_of(remove(agent, sandbox, "/workspace/d", recursive=True))
    assert deep is grpc.StatusCode.FAILED_PRECONDITION
    await remove(agent, sandbox, "/workspace/w", recursive=True)
    assert await names(agent, sandbox, "/workspace") == ["/workspace/d"]


async def test_names_that_are_not_utf_8_are_listed(agent: AgentProcess, sandbox: str) -> None:
    await agent.python(
        sandbox, "open(b'/workspace/\\xff\\n', 'w'); open('/workspace/' + 'n' * 255, 'w')"
    )
    assert await names(agent, sandbox, "/workspace") == [
        "/workspace/" + "n" * 255,
        "/workspace/\N{REPLACEMENT CHARACTER}\n",
    ]


async def test_files_with_out_of_range_times_are_listed(agent: AgentProcess, sandbox: str) -> None:
    # A tmpfs has the largest range of times.
    await agent.python(
        sandbox,
        "import os\nfor name, when in (('late', 10**12), ('early', -10**12)):\n"
        "    path = f'/dev/shm/{name}'; open(path, 'w').close(); os.utime(path, (when, when))",
    )
    assert await names(agent, sandbox, "/dev/shm") == ["/dev/shm/early", "/dev/shm/late"]
    late = await describe(agent, sandbox, "/dev/shm/late")
    assert late.modify_time.ToDatetime().year == 9999


async def test_read_of_a_fifo_does_not_wake_its_writer(agent: AgentProcess, sandbox: str) -> None:
    await agent.start_exec(sandbox, ["sh", "-c", "mkfifo p; echo up; echo x > p"]).read_until(b"up")
    assert await code_of(read(agent, sandbox, "p")) is grpc.StatusCode.FAILED_PRECONDITION
    assert await agent.sh(sandbox, "cat p", timeout_s=30) == "x"
