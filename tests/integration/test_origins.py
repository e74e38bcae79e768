"""Whatever a model does, the guide's `score` returns a reward at the first attempt."""

import asyncio
import contextlib
import os
import random
import runpy
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from prism_agent.runtime.registry import AUTO, candidates
from prism_client import AsyncPrism, InvalidArgumentError, PrismError
from prism_contract.limits import MESSAGE_BYTES_MAX
from tests import needs
from tests.integration.filled_sandboxes import mounted
from tests.integration.odd_files import nested, python
from tests.rigs.cluster import Cluster
from tests.rigs.programs import ROOT, run_program

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    needs.root,
]
_RUNTIMES = ("vm",) if os.environ.get("PRISM_TEST_VM") else sorted(candidates(AUTO))
_MODELS = runpy.run_path(str(ROOT / "docs/examples/rollout_task/models.py"))["MODELS"]


#: Each of these leaves odd files in the working directory.
_LITTER = (
    nested(2100, 1),
    nested(30, 200),
    "head -c 70M /dev/zero > big",
    "truncate -s 1T sparse",
    "for n in 1 2 3; do truncate -s 15T huge$n; done",
    "mkfifo pipe; ln -s loop loop; ln -s / top; " + python('socket.socket(1).bind("socket")'),
    r"touch $'\xff' $'a\nb' .wh.core.py .wh..wh..opq; mkdir $'\xfe'; touch $'\xfe/a'",
    "touch -d 1901-12-14 old; touch -d 2400-01-01 new; chown 65534:65534 old; chmod 7000 new",
    "seq 9999 > first; for n in 1 2 3; do ln first link$n; done; ln /usr/bin/perl perl",
    "touch marked; " + python('for n in range(99): os.setxattr("marked", f"user.{n}", b"x" * 30)'),
    "setsid sh -c 'while sleep 0.01; do mkdir x; rm -r x; date > x; rm x; done' &> /dev/null &",
)
_DAMAGE = (
    python('b"x" * 2**30'),
    "cat /dev/zero > /dev/shm/fill",
    "kill -9 -1; kill -9 1",
    "kill -STOP 1; kill -SEGV 1",
    "head -c 30M /dev/urandom",
    'rm -rf "$PWD"',
    "D=$PWD; cd /; mv $D /moved; ln -s $D $D",
    "D=$PWD; cd /; rm -rf $D; echo x > $D",
    "chmod 0 . /",
    "rm -f /etc/passwd /etc/group /bin/sh /bin/bash; mkfifo /etc/passwd",
    "rm -rf /run /workspace /etc/hosts /dev/*",
)


def hostile_commands() -> list[str]:
    """Return scripts that use each part once. The variable SEED gives other combinations."""
    choice = random.Random(os.environ.get("SEED", "1"))
    places = ("/tmp", "/repo", "/repo/idna", "/repo/idna/__pycache__", "/repo/tests", "/usr/x")
    return [
        "\n".join(f"D={choice.choice(places)}; mkdir -p $D; cd $D\n{part}" for part in parts)
        for parts in zip(choice.sample(_LITTER, len(_LITTER)), _DAMAGE, strict=True)
    ]


@contextlib.asynccontextmanager
async def connect(directory: Path, runtime: str) -> AsyncIterator[AsyncPrism]:
    flags = f"--runtime={needs.runtime(runtime)}", "--on-exit=delete"
    async with Cluster(directory, agents=["one"], agent_flags=flags) as cluster:
        yield cluster.prism


async def prepare(prism: AsyncPrism) -> dict[str, Any]:
    """Return the variables of the guide's example, whose task is then ready."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(ROOT / "docs/examples")
        example = runpy.run_path(str(ROOT / "docs/examples/rollouts.py"))
    await example["task"].prepare(prism)
    return example


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=_RUNTIMES)
async def prism(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[AsyncPrism]:
    async with connect(tmp_path_factory.mktemp("origins"), request.param) as prism:
        yield prism


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def example(prism: AsyncPrism) -> dict[str, Any]:
    return await prepare(prism)


@pytest.mark.parametrize("name", _MODELS)
async def test_only_the_fix_gets_a_reward(
    prism: AsyncPrism, example: dict[str, Any], name: str
) -> None:
    result = await example["score"](prism, _MODELS[name], attempts=1)
    assert result["reward"] == (name == "fixes the bug")


async def test_litter_elsewhere_costs_no_reward(prism: AsyncPrism, example: dict[str, Any]) -> None:
    commands = "\n".join((_MODELS["fixes the bug"], "cd /tmp", *_LITTER))
    assert (await example["score"](prism, commands, attempts=1))["reward"] == 1


@pytest.mark.parametrize("number", range(len(_DAMAGE)))
async def test_hostile_commands_get_a_reward_of_0(
    prism: AsyncPrism, example: dict[str, Any], number: int
) -> None:
    assert (await example["score"](prism, hostile_commands()[number], attempts=1))["reward"] == 0


@pytest.mark.parametrize("damage", [*_DAMAGE, "cat /dev/zero > fill"], ids=lambda it: it[:24])
async def test_later_calls_work_or_blame_the_sandbox(prism: AsyncPrism, damage: str) -> None:
    async with prism.create(memory="256Mi", disk="64Mi") as sandbox:
        errors = []
        for call in (
            lambda: sandbox.exec(f"mkdir /repo; cd /repo; {damage}", bash=True, timeout=60),
            lambda: sandbox.exec("true", cwd="/repo", user="nobody", check=True, timeout=60),
            lambda: sandbox.files.write("/repo/a", bytes(2**21)),
            lambda: sandbox.files.read("/repo/a"),
            lambda: sandbox.files.list("/repo"),
            sandbox.usage,
        ):
            try:
                await call()
            except PrismError as error:
                errors.append(error)
        assert [(it.reason, it.message) for it in errors if it.origin != "sandbox"] == []


#: Each of these leaves something odd at the path `out`.
_ODD_PATHS = (
    "ln -s $(printf %0300d 0) out",
    "ln -s $(printf 'a/%.0s' $(seq 2047)) out",
    r"ln -s $'\xff' out",
    "ln -s out out",
    "ln -s none/.. out",
    "ln -s none/$(printf %0300d 0) out",
    "ln -s /tmp/. out",
    "ln -s source out",
    "ln -s /proc/self/mem out",
    "ln -s /dev/zero out",
    "mkfifo out",
    "touch out",
    "mkdir out",
    "true",
)


async def find_wrong_origins(*calls: Awaitable[object]) -> list[str]:
    wrong = []
    for number, call in enumerate(calls):
        try:
            await call
        except PrismError as error:
            if error.origin != "sandbox":
                wrong.append(f"call {number}: {error.reason}: {error.message[-70:]}")
    return wrong


async def test_odd_paths_are_never_the_fault_of_the_caller(
    prism: AsyncPrism, tmp_path: Path
) -> None:
    (directory := tmp_path / "directory").mkdir()
    (file := directory / "file").touch()
    wrong = []
    async with prism.create() as sandbox:
        files = sandbox.files
        for number, script in enumerate(_ODD_PATHS):
            await sandbox.exec(f"rm -rf out source; mkdir source; {script}", bash=True, check=True)
            found = await find_wrong_origins(
                files.read("out"),
                files.list("out"),
                files.stat("out/a"),
                files.download("out", file),
                files.download("out", f"{tmp_path}/{number}/"),
                sandbox.exec("true", cwd="out", check=True),
                files.upload(file, "out/"),
                files.upload(directory, "out"),
                files.write("out", "a"),
                files.make_directory("out/a"),
                files.move("source", "out/moved"),
                files.remove("out/a"),
            )
            wrong += [f"{script}: {each}" for each in found]
        await sandbox.exec("mkdir links; ln -s a links/link", check=True)
        await files.download("links", tmp_path)
        wrong += await find_wrong_origins(files.download("/etc/passwd", tmp_path / "links/link"))
        assert not wrong, "\n".join(wrong)
        with pytest.raises(PrismError) as failed:
            await files.read("n" * 300)
        assert failed.value.origin == "caller"


async def test_odd_users_are_never_the_fault_of_the_caller(prism: AsyncPrism) -> None:
    async with prism.create() as sandbox:
        for home in ("/a\0b", "/" + "a" * 300, "/a" * 3000, "/a" * 2**17):
            await sandbox.files.write("/etc/passwd", f"me:x:5:5::{home}:/bin/sh\n")
            assert not await find_wrong_origins(sandbox.exec("true", user="me", cwd="~"))


async def test_a_request_above_the_limit_is_the_fault_of_the_caller(prism: AsyncPrism) -> None:
    large = "x" * MESSAGE_BYTES_MAX
    async with prism.create() as sandbox:
        for call in (
            lambda: sandbox.exec(["echo", large]),
            lambda: sandbox.exec("cat", env={"A": large}, input="a"),
            lambda: prism.create(env={"A": large}),
            lambda: prism.rollout(lambda each: each.exec(["echo", large])),
        ):
            with pytest.raises(InvalidArgumentError, match="larger than 4 MiB") as failed:
                await call()
            assert failed.value.origin == "caller"
        await sandbox.exec("true", check=True)


async def test_a_sandbox_cannot_fill_the_memory_or_the_disk_of_its_client(
    prism: AsyncPrism, tmp_path: Path
) -> None:
    async with prism.create() as sandbox:
        script = "truncate -s 65M large; truncate -s 100G huge; mkdir d; cd d; mkdir $(seq 30)"
        await sandbox.exec(script, check=True)
        snapshot = await sandbox.snapshot()
        diff = await sandbox.diff(path="d")

        async def read_line() -> None:
            async with sandbox.start_exec("read _; cat huge", stdin=True) as process:
                await asyncio.gather(anext(process.lines()), process.write("\n"))

        for call in (
            lambda: sandbox.files.read("large"),
            lambda: snapshot.files.read("large"),
            lambda: sandbox.files.download("huge", tmp_path),
            lambda: snapshot.files.download("huge", tmp_path),
            lambda: sandbox.files.download("d", tmp_path, limit=100_000),
            lambda: diff.save(tmp_path / "diff", limit=1000),
            read_line,
        ):
            with pytest.raises(PrismError, match="larger than") as failed:
                await call()
            assert failed.value.origin == "sandbox"
        assert not (tmp_path / "huge").exists()
        await sandbox.files.download("huge", tmp_path, limit=None)
        (tmp_path / "huge").unlink()


async def test_a_model_that_fills_the_disk_of_its_node_gets_no_second_attempt(
    tmp_path: Path,
) -> None:
    with (image := tmp_path / "image").open("wb") as file:
        file.truncate(2**30)
    await asyncio.to_thread(run_program, "mkfs.ext4", "-q", image)
    with mounted(tmp_path / "one", "-o", "loop", image):
        image.unlink()
        (tmp_path / "one/lost+found").rmdir()
        async with connect(tmp_path, "namespaces") as prism:
            score = (await prepare(prism))["score"]
            result = await score(prism, "cat /dev/zero > /tmp/fill; sleep 50", attempts=1)
            assert result["reward"] == 0
            assert result["usage"] is None
