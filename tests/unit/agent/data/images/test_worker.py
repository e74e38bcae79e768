"""The process that evaluates what users send of images can only compute."""

import asyncio
import contextlib
import gzip
import io
import json
import signal
import stat
import sys
import threading
from pathlib import Path
from unittest.mock import Mock

import msgspec
import psutil
import pytest
import zstandard

from prism_agent.data.images.archive import read_all
from prism_agent.data.images.worker import process
from prism_agent.data.images.worker.layers import decompress, list_layer
from prism_agent.data.images.worker.process import FairWorkerPool, WorkerError, configure
from prism_agent.data.images.worker.protocol import FRAME, ListedFile, UnreadableError
from prism_agent.data.images.worker.tree import OPAQUE
from prism_agent.linux import project_processes
from prism_agent.sandboxes.memory_guard import MemoryGuard
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import MIB
from tests.rigs import image_builder
from tests.rigs.programs import run_program
from tests.rigs.waiting import until

BASE = json.dumps({"architecture": "amd64", "container": "old", "config": {"Env": ["A=1"]}})
#: What a program could do that has taken over the worker. Each must fail with EPERM.
ATTACKS = {
    "read a file": "open('/etc/passwd')",
    "write a file": "open('/tmp/prism-worker', 'w')",
    "connect": "socket.socket()",
    "start a program": "subprocess.run(['/bin/true'])",
    "start a process": "os.fork()",
    "end a process": "os.kill(os.getppid(), 0)",
    "list files": "os.listdir('/')",
    "change its user": "os.setuid(1)",
    "raise its limits": "resource.prlimit(os.getpid(), resource.RLIMIT_CPU, (99, 99))",
}


def test_the_worker_has_no_rights() -> None:
    script = (
        "import os, resource, socket, subprocess\n"
        "from prism_agent.data.images.worker.main import restrict\n"
        "restrict(400 << 20, 10)\n"
    )
    for name, attack in ATTACKS.items():
        script += f"try: {attack}\nexcept PermissionError: print({name!r})\n"
    done = run_program(sys.executable, "-c", script)
    assert done.stdout.splitlines() == list(ATTACKS), done.stderr


@pytest.mark.parametrize(
    ("changes", "settings", "message"),
    [
        (["ENV"], "", "line 1: ENV: it needs a value"),
        (["RUN x"], "", "it is none of"),
        (["ENV A=1\nENV B=2"], "", "not one instruction"),
        ([], "[]", "not a JSON object"),
        (["ENV A=1"], '{"Env": [1]}', "wrong type"),
        ([], "[" * 200_000, "settings_json"),
        ([f'ENV B="{"$A" * 2500}"'], json.dumps({"Env": [f"A={'x' * 5000}"]}), "longer than"),
        ([f"ENV V{each}={'x' * 5000}" for each in range(250)], "", "more than 1 MiB"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_invalid_settings_are_refused(changes: list[str], settings: str, message: str) -> None:
    with pytest.raises(InvalidArgumentError, match=message):
        configure(BASE, changes, settings)


@pytest.mark.parametrize(
    ("work", "status"), [("while True: pass", -signal.SIGKILL), ("bytes(100 << 20)", 1)]
)
def test_time_and_memory_are_limited(work: str, status: int) -> None:
    script = "from prism_agent.data.images.worker.main import restrict\n"
    script += f"restrict(100 << 20, 1)\n{work}"
    done = run_program(sys.executable, "-c", script, status=status)
    assert not done.stderr or "MemoryError" in done.stderr


def test_tasks_work_after_the_parent_of_the_workers_has_ended() -> None:
    for _ in range(2):
        assert configure(BASE, [], "")["config"] == {"Env": ["A=1"]}
        for child in psutil.Process().children():
            with contextlib.suppress(psutil.Error):
                if "prism_agent.data.images.worker.main" in child.cmdline():
                    child.kill()


async def test_a_project_with_slow_archives_keeps_no_other_waiting(tmp_path: Path) -> None:
    turns = FairWorkerPool(4)
    slow = tmp_path / "slow"
    # Without content, so the worker returns nothing for much longer than this test takes.
    slow.write_bytes(gzip.compress(b"") * (64 * MIB // 20))

    def read() -> bytes:
        with slow.open("rb") as file, process.piped("decompress", read_all(file)) as output:
            return output.read()

    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
        hostile = [tasks.create_task(turns.run("hostile", read)) for _ in range(40)]
        await turns.run("other", configure, BASE, [], "")
        # The threads of the agent are free, too.
        await asyncio.to_thread(int)
        assert not any(each.done() for each in hostile)
        # A cancelled call kills its worker. Otherwise this would take long.
        for each in hostile:
            each.cancel()


@pytest.mark.usefixtures("no_workers")
async def test_a_node_without_memory_kills_the_worker_that_has_taken_it(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    window = zstandard.ZstdCompressionParameters(window_log=26, strategy=zstandard.STRATEGY_FAST)
    bomb = zstandard.ZstdCompressor(compression_params=window).compress(bytes(64 * MIB))
    has_grown = threading.Event()
    is_over = threading.Event()

    def read() -> None:
        with pytest.raises(WorkerError, match="node ran out of memory"):
            hold()

    def hold() -> None:
        with process.piped("decompress", (each for each in [bomb])) as output:
            output.read(60 * MIB)
            has_grown.set()
            is_over.wait(30)
            output.read()

    monkeypatch.setattr(psutil, "virtual_memory", lambda: Mock(total=100 * MIB, available=MIB))
    guard = MemoryGuard(Mock(footprints=list, handles={}), lambda: (0, 0), Mock())
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(FairWorkerPool(2).run("greedy.7", read))
        await asyncio.to_thread(has_grown.wait, 30)
        guarding = tasks.create_task(guard.run())
        await until(lambda: not any(it.memory_bytes() for it in project_processes.running()))
        guarding.cancel()
        is_over.set()
    assert [vars(it)["project"] for it in caplog.records if "killing" in it.message] == ["greedy"]


def files_of_layer(*paths: str) -> dict[bytes, ListedFile]:
    """Return the files of a layer by their names. A path that ends with a slash is a directory."""
    archive = image_builder.layer(map(image_builder.file, paths))
    _root, *frames, _end = list_layer(io.BytesIO(archive))
    files = [msgspec.msgpack.decode(each[FRAME.size :], type=ListedFile) for each in frames]
    return {each.name: each for each in files}


@pytest.mark.parametrize(("path", "kind"), [(".wh.a", stat.S_IFCHR), ("a", stat.S_IFREG)])
def test_whiteouts_below_a_removed_or_replaced_directory_are_ignored(path: str, kind: int) -> None:
    files = files_of_layer(path, "a/.wh.b", "a/b/.wh.c")
    assert list(files) == [b"a"]
    assert stat.S_IFMT(files[b"a"].mode) == kind


def test_a_whiteout_does_not_hide_a_file_of_its_own_layer() -> None:
    assert stat.S_ISREG(files_of_layer("a", ".wh.a")[b"a"].mode)


@pytest.mark.parametrize("paths", [("a/", "a/b", ".wh.a"), (".wh.a", "a/", "a/b")])
def test_a_directory_with_a_whiteout_has_only_the_files_of_its_layer(
    paths: tuple[str, ...],
) -> None:
    files = files_of_layer(*paths)
    assert list(files) == [b"a", b"b"]
    assert OPAQUE in files[b"a"].attributes


def test_zstd_that_ends_inside_of_a_frame_is_refused() -> None:
    content = bytes(300_000) + bytes(range(40))
    frame = zstandard.ZstdCompressor(write_checksum=True).compress(content)
    skippable = b"\x50\x2a\x4d\x18\2\0\0\0ab"
    whole = skippable + zstandard.compress(b"") + frame
    assert b"".join(decompress(io.BytesIO(whole * 2))) == content * 2
    for missing in range(1, len(frame)):
        with pytest.raises(UnreadableError, match="ends too early"):
            list(decompress(io.BytesIO(whole[:-missing])))
