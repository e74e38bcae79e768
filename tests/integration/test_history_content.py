"""What a history has, from when on, and in how much space (docs/histories.md)."""

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest
from prism.history.v1 import history_pb2 as pb
from prism.history.v1 import history_pb2_grpc

from prism_client import AsyncSandbox, IncompleteListError, InvalidArgumentError
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.saved_images import APP, BASE, archive

pytestmark = needs.sandboxes

#: Does what pip does: it copies packages, and compiles them. Each rollout has its own time, its own
#: order, and a file of its own among the others.
_INSTALL = """
import compileall, os, pathlib, random, sys
seed, top = int(sys.argv[1]), pathlib.Path(os.__file__).parent
files = [it for name in ("asyncio", "email", "encodings") for it in (top / name).rglob("*.py")]
random.Random(seed).shuffle(files)
for file in files:
    (copy := "lib" / file.relative_to(top)).parent.mkdir(parents=True, exist_ok=True)
    copy.write_bytes(file.read_bytes())
    os.utime(copy, (seed, seed))
compileall.compile_dir("lib", quiet=1)
pathlib.Path("lib/own").write_text("x" * 4000 * seed)
"""


def list_steps(cluster: Cluster, sandbox: AsyncSandbox, **fields: Any) -> pb.ListStepsResponse:
    with grpc.insecure_channel(cluster.control.api) as channel:
        request = pb.ListStepsRequest(sandbox=sandbox.id, **fields)
        return history_pb2_grpc.HistoryServiceStub(channel).ListSteps(request, timeout=60)


async def test_a_history_can_be_read_as_soon_as_its_delete_has_returned(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        for number in range(12):
            async with cluster.prism.create(history="1h") as sandbox:
                if has_started := number % 2:
                    await sandbox.files.list(".")
            steps = await cluster.prism.history(sandbox.id)
            if steps or has_started:
                assert [it.kind for it in steps] == ["start", "end"]
                assert await steps[1].snapshot.files.list("/")
            assert len(await cluster.prism.history(sandbox.id)) == len(steps)


async def test_a_step_has_all_paths_of_its_diff_and_a_search_sees_them(tmp_path: Path) -> None:
    commands = {
        "for i in $(seq 150); do echo > /$i; done; echo 2 > $(echo /repo/*/*.py)": True,
        "touch /apt/*/*.py /repo/*/*.py": False,
        "rm -r /apt; mkdir /apt": True,
        "mv /repo /x": True,
        "rm -r /other": True,
        f"mkdir -p /x/{'d' * 200}/{'e' * 200}; mv /x/t* /x/d*/e*": True,
    }
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        cluster.run(f"image import {archive(tmp_path, 'v1')} {BASE}")
        async with cluster.prism.create(BASE) as builder:
            for top in ("repo", "apt", "other"):
                await builder.files.write(f"/{top}/tests/test_a.py", "1\n")
            await builder.commit(APP)
        sandbox = await cluster.prism.create(APP, history="1h")
        for command in commands:
            await sandbox.exec(command, check=True)
        listed = list_steps(cluster, sandbox, all_paths=True).steps
        for step, whole in zip(await sandbox.history(), listed, strict=True):
            diff = await step.diff()
            assert whole.changed_paths == sorted(diff.added + diff.changed + diff.removed)
        found = list_steps(cluster, sandbox, search="/test_a.py")
        assert [it.argv[-1] for it in found.steps] == [*filter(commands.get, commands)]
        assert all(it.changed_paths[0].endswith("test_a.py") for it in found.steps[::4])
        assert not found.warning
        # No diff can show a path that is longer than programs can open.
        deep = "/".join(["d" * 250] * 10)
        await sandbox.exec(f"mkdir -p /a/{deep} /b/{deep}; mv /a /b/{deep}", check=True)
        assert "changed paths of step 7" in list_steps(cluster, sandbox, search="x").warning
        with pytest.raises(IncompleteListError, match="not all of its changes") as raised:
            await cluster.prism.histories.list(changed="/b/*/nothing")
        assert raised.value.origin == "caller"


async def test_the_kept_output_is_an_option_and_a_search_says_what_was_cut(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        sandbox = await cluster.prism.create(history="1h")
        await sandbox.exec("for i in $(seq 30000); do printf 😀; done")
        assert (await sandbox.history())[1].output == "😀" * 30_000
        assert not list_steps(cluster, sandbox, search="x").warning
        for size in (0, 10, 512 * 1024):
            sandbox = await cluster.prism.create(history="1h", history_output=size)
            await sandbox.exec("head -c 3M /dev/urandom | tee out")
            data = await sandbox.files.read_bytes("out")
            assert list_steps(cluster, sandbox).steps[1].output == data[len(data) - size :]
            with pytest.raises(IncompleteListError, match="output of step 1") as raised:
                await sandbox.history(search="in no step")
            assert raised.value.origin == "caller"
            assert len(await sandbox.history(search="urandom")) == 1
            await sandbox.delete()
        with pytest.raises(InvalidArgumentError, match="history_output"):
            await cluster.prism.create(history="1h", history_output="513Ki")


async def test_sixteen_rollouts_store_the_same_packages_about_once(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:

        async def install(seed: int) -> AsyncSandbox:
            sandbox = await cluster.prism.create(history="1h", reserved_cpu=0.01)
            await sandbox.exec(["python3", "-c", _INSTALL, str(seed)], check=True)
            return sandbox

        sandboxes = await asyncio.gather(*map(install, range(16)))
        steps = [(await it.history())[1] for it in sandboxes]
        stored = sum(it.stat().st_size for it in cluster.agents["one"].data_dir.glob("*/log-*/*"))
        files = "find lib -type f | sort | xargs cat"
        installed = int((await sandboxes[0].exec(f"{files} | wc -c")).stdout)
        assert stored < installed / 2
        copy = await cluster.prism.create(snapshot=steps[7].snapshot)
        sums = [(await it.exec(f"{files} | md5sum")).stdout for it in (copy, *sandboxes[7:9])]
        assert sums[0] == sums[1] != sums[2]
