"""Child processes on uvloop, which the daemons use."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import psutil
import uvloop

from prism_contract.limits import MIB
from prism_daemon_base.children import Child

#: It has its own process, because a fork handler cannot be removed.
_DAEMON = """
import os, sys, uvloop
from pathlib import Path
from prism_control.archive.index import Index
from prism_control.archive.protocol import Update
from prism_control.scaling.provider import Providers
from prism_control.state.node_groups import NodeGroupRow

async def main(directory):
    index = Index(directory / "index")
    assert not (await index.serve(Update())).error
    assert (await Providers(directory).existing(NodeGroupRow("cpu", "cloud", 1))).names == {"a"}

os.register_at_fork(before=lambda: print("forked"))
uvloop.run(main(Path(sys.argv[1])))
"""


def test_a_control_node_starts_its_helpers_without_a_fork(tmp_path: Path) -> None:
    (tmp_path / "cloud").write_text("#!/bin/sh\necho a\n")
    (tmp_path / "cloud").chmod(0o755)
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    command = [sys.executable, "-c", _DAEMON, str(tmp_path)]
    assert subprocess.check_output(command, env=environment) == b""


def test_more_data_than_a_pipe_holds_passes_in_both_directions() -> None:
    async def run() -> None:
        data = os.urandom(MIB)
        with closing(Child(["sh", "-c", "cat; echo end >&2; exit 3"])) as child:
            child.stdin.write(data)
            child.stdin.write_eof()
            assert await child.stdout.read() == data
            assert await child.stderr.read() == b"end\n"
            assert await child.wait() == 3

    uvloop.run(run())


def test_input_that_a_child_never_reads_is_dropped() -> None:
    async def run() -> None:
        with closing(Child(["echo", "done"])) as child:
            child.stdin.write(bytes(MIB))
            assert await child.wait() == 0
            child.stdin.write(b"late")
            child.stdin.write_eof()
            assert await child.stdout.read() == b"done\n"

    uvloop.run(run())


def test_unread_output_stays_small_and_does_not_delay_the_end() -> None:
    async def run() -> None:
        with closing(Child(["yes"])) as child:
            await child.stdout.readline()
            for _ in range(100):
                await asyncio.sleep(0.001)  # a reader that is busy with other things
            child.kill()
            assert await child.wait() == -signal.SIGKILL
        assert len(await child.stdout.read()) < MIB
        assert not psutil.pid_exists(child.pid)

    uvloop.run(run())
