"""A grader gets the allowed changes of a model, and nothing else (docs/guides/grading.md)."""

import asyncio
import re
import runpy
from fnmatch import fnmatchcase
from typing import Any
from unittest.mock import Mock

import pytest

from prism_client import (
    AsyncPrism,
    InvalidArgumentError,
    NotFoundError,
    PrismError,
    Submission,
    SubmissionError,
    WrongStateError,
)
from prism_client.aio import grading
from prism_client.aio.operations.images import get_snapshot
from prism_client.aio.operations.lifecycle import start_sandbox
from prism_client.spec_texts import parse_network
from tests import needs
from tests.rigs.programs import ROOT
from tests.rigs.shared import Project

pytestmark = needs.sandboxes
TASK = """
mkdir -p /repo/src/old/deep /repo/src/kept /repo/src/dir /repo/tests /outside; cd /repo/src
for f in a b file old/deep/c kept/conftest.py kept/d dir/e ../tests/t ../setup /outside/secret
do echo task > $f; done
ln -s /outside out; ln -s /outside/secret to-file; ln -s /outside to-remove
ln -s repo /app; ln -s loop /loop
mkdir /tools; printf '#!/bin/sh\\necho program' > /tools/run3; chmod +x /tools/run3
ln -s run3 /tools/run
"""
UNTOUCHED = "find /outside /repo/tests /repo/setup -printf '%p %y %m %U\\n' | sort; cat /outside/*"


@pytest.fixture(scope="module")
def project(file_project: Project) -> Project:
    """The tests share the snapshot "task"."""
    return file_project


@pytest.fixture(scope="module")
def untouched(project: Project) -> str:
    """Save the snapshot "task", and return how its files outside /repo/src look."""
    with project.blocking_client() as prism, prism.create() as sandbox:
        sandbox.exec(TASK, check=True)
        sandbox.snapshot("task")
        return sandbox.exec(UNTOUCHED, check=True).stdout


async def submit(
    prism: AsyncPrism, script: str, paths: tuple[str, ...] = ("/repo/src",), limit: int = 2**22
) -> Submission:
    async with prism.create(snapshot="task") as sandbox:
        await sandbox.exec(f"set -e; {script}", cwd="/repo/src", check=True)
        return await sandbox.submission("task", paths, exclude=["conftest.py"], limit=limit)


async def test_a_grader_has_the_allowed_changes(prism: AsyncPrism, untouched: str) -> None:
    script = (
        "echo new > a; chmod +x b; rm -r old kept dir file; echo was-dir > dir; mkdir -p file/x e;"
        "echo was-file > file/x/y; ln a hard; printf end | dd of=sparse bs=1 seek=2M;"
        "touch conftest.py ../src-2 ../tests/new; echo new > ../setup"
    )
    submission = await submit(prism, script, ("/repo/src/", "/repo/src/a", "/repo/setup", "/none"))
    assert submission.ignored == ["/repo/src/kept", "/repo/src-2", "/repo/tests/new"]
    async with prism.create_grader(submission) as grader:
        check = "cat a hard dir file/x/y ../setup; test -x b -a -d e && wc -c < sparse; ls kept old"
        result = await grader.exec(f"{check}; tail -c 3 sparse", cwd="/repo/src")
        assert result.stdout.split() == [
            "new",
            "new",
            "was-dir",
            "was-file",
            "new",
            str(2**21 + 3),
            "kept:",
            "conftest.py",
            "end",
        ]
        assert (await grader.diff()).added == [
            f"/repo/src/{name}" for name in ("e", "file/x", "file/x/y", "hard", "sparse")
        ]


@pytest.mark.parametrize(
    ("script", "output"),
    [
        ("echo 1 > a; build; echo 2 > a", "2 task"),
        ("echo 1 > a; echo debug > b; build; echo task > b", "1 task"),
        ("echo 1 > a; build; echo not built again > z", "not built again"),
    ],
)
async def test_a_grader_builds_what_was_out_of_date(
    prism: AsyncPrism, untouched: str, script: str, output: str
) -> None:
    build = "build() { make; until [ /tmp/tick -nt z ]; do touch /tmp/tick; done; }"
    submission = await submit(prism, f"echo 'z: a b; cat a b > z' > Makefile; {build}; {script}")
    assert "/repo/src/b" not in (*submission.files, *submission.ignored)
    async with prism.create_grader(submission) as grader:
        result = await grader.exec("make -s; cat z", cwd="/repo/src")
        assert result.stdout.split() == output.split()
        assert result.stderr == ""


async def test_a_grader_has_the_owners_of_the_task_and_no_removed_package(
    prism: AsyncPrism,
) -> None:
    async with prism.create() as sandbox:
        await sandbox.exec(
            "mkdir -p home pkg/sub/__pycache__; touch key run id pkg/sub/__pycache__/a.pyc kept;"
            "touch pkg/$(printf '\\377'); chown 1000:1001 key home; chmod 600 key; chmod 640 run;"
            "chmod 4750 id; touch -d @5 kept",
            check=True,
        )
        task = await sandbox.snapshot()
        await sandbox.exec(
            "mkdir home/new; echo x | tee key id home/new/a new; chown 7 key new; chmod 777 run;"
            "touch -d @1 key; touch kept; rm -r pkg; chown -R 1000 home/new",
            check=True,
        )
        submission = await sandbox.submission(task, ["/workspace"], exclude=["__pycache__", "kept"])
    async with prism.create_grader(submission) as grader:
        result = await grader.exec("stat -c '%n %u:%g %a' * home/new home/new/a; stat -c %Y kept")
        assert result.stdout.splitlines() == [
            "home 1000:1001 755",
            "id 0:0 750",
            "kept 0:0 644",
            "key 1000:1001 600",
            "new 0:0 644",
            "run 0:0 750",
            "home/new 1000:1001 755",
            "home/new/a 1000:1001 644",
            "5",
        ]
        built = await task.files.stat("/workspace/id")
        assert (await grader.files.stat("key")).modify_time > built.modify_time


@pytest.mark.parametrize(
    "script",
    [
        "echo model > out/secret",
        "rm out; mkdir out; echo model > out/secret",
        "rm to-file to-remove; echo model > to-file",
        "ln /outside/secret hard; echo model > hard; chmod 777 hard",
        "cp a id; chown 7:7 id a; chmod 6777 id a dir . ..; mkdir -m 3777 new; mkfifo pipe",
        "touch .wh.a .wh..wh..opq ../.wh.tests \"$(printf 'x\\377')\"; rm -r /outside ../tests",
        "cd /; mv /repo /moved; ln -s /moved /repo; echo model > /repo/src/a",
        "cd /; mv /repo /moved; mkdir -p /repo/src; echo model > /repo/src/a",
    ],
)
async def test_no_change_leads_out_of_the_allowed_paths(
    prism: AsyncPrism, untouched: str, script: str
) -> None:
    submission = await submit(prism, script)
    async with prism.create_grader(submission) as grader:
        diff = await grader.diff()
        assert all(it.startswith("/repo/src/") for it in diff.added + diff.changed + diff.removed)
        assert (await grader.exec(UNTOUCHED)).stdout == untouched
        odd = "find /repo ! -type l ( -perm /7022 -o ! -uid 0 ) -o -type p -o -type l"
        found = (await grader.exec(odd.split(), check=True)).stdout.split()
        assert set(found) <= {f"/repo/src/{name}" for name in ("out", "to-file", "to-remove")}


@pytest.mark.parametrize(
    "script",
    [
        "truncate -s 1T sparse",
        "ln -sf /repo/tests/t a",
        "cd /; rm -r /repo/src; ln -s /outside /repo/src; echo model > /outside/a",
        "head -c 1M /dev/zero > big; for n in 1 2 3 4; do ln big $n; done",
        'python3 -c \'import os\nfor _ in range(30): os.mkdir("d" * 200); os.chdir("d" * 200)\'',
        'python3 -c \'import os\nfor _ in range(2500): os.mkdir("d"); os.chdir("d")\'',
    ],
)
async def test_changes_that_cannot_be_graded_are_the_fault_of_the_model(
    prism: AsyncPrism, untouched: str, script: str
) -> None:
    with pytest.raises(SubmissionError) as refused:
        await submit(prism, script)
    assert refused.value.origin == "sandbox"
    assert refused.value.retry is None


@pytest.mark.parametrize(
    "target",
    [
        *("/outside", "/repo/tests/t", "/missing", "out/secret", "to-file", ".."),
        *("kept/conftest.py", "out/../tests/t", "new", "/outside/fake"),
    ],
)
async def test_a_link_that_a_grader_may_not_get_is_an_error(
    prism: AsyncPrism, untouched: str, target: str
) -> None:
    with pytest.raises(SubmissionError, match="/repo/src/new is a link"):
        await submit(prism, f"cp /bin/true /outside/fake; ln -s {target} new")


async def test_a_grader_gets_links_to_programs_of_the_task(
    prism: AsyncPrism, untouched: str
) -> None:
    script = "mkdir bin; ln -s /tools/run bin/run; ln -s run bin/again"
    async with prism.create_grader(await submit(prism, script)) as grader:
        assert (await grader.exec("/repo/src/bin/again")).stdout == "program\n"
    async with prism.create(snapshot="task") as sandbox:
        await sandbox.exec(script, cwd="/repo/src", check=True)
        with pytest.raises(SubmissionError, match="is a link"):
            await sandbox.submission("task", ["/repo/src"], exclude=["/tools"])


@pytest.mark.parametrize("path", ["/app/src", "/app", "/app/src/a"])
@pytest.mark.parametrize("more", ["", "rm /app", "ln -sfn /outside /app; echo model > /app/a"])
async def test_paths_lead_through_the_links_of_the_task_and_not_of_the_model(
    prism: AsyncPrism, untouched: str, path: str, more: str
) -> None:
    async with prism.create(snapshot="task") as sandbox:
        await sandbox.exec(f"echo right | tee /app/src/a /app/src/b; {more}", check=True)
        if path == "/app" and more.startswith("ln"):
            with pytest.raises(SubmissionError, match="/app was replaced by a link"):
                await sandbox.submission("task", [path])
            return
        submission = await sandbox.submission("task", [path], exclude=["/app/src/b*"])
        with pytest.raises(InvalidArgumentError, match="loop"):
            await sandbox.submission("task", ["/loop/src"])
    assert list(submission.files) == ["/repo/src/a"]
    async with prism.create_grader(submission) as grader:
        assert (await grader.exec("cat /repo/src/a /repo/src/b")).stdout == "right\ntask\n"


async def test_a_grader_gets_the_links_that_stay_in_the_allowed_paths(
    prism: AsyncPrism, untouched: str
) -> None:
    script = (
        "echo new > new; ln -sf new a; ln -sfn dir out; ln -s ../a dir/up; ln -s /repo/src/out/e e;"
        "rm -r old; ln -s dir old"
    )
    submission = await submit(prism, script)
    assert submission.ignored == []
    async with prism.create_grader(submission) as grader:
        result = await grader.exec("cat a old/up e; readlink a out", cwd="/repo/src")
        assert result.stdout.split() == ["new", "new", "task", "new", "dir"]


@needs.root
async def test_no_link_leads_to_a_mount_of_the_grader(prism: AsyncPrism, untouched: str) -> None:
    submission = await submit(prism, "ln -s dir/expected answer")
    with pytest.raises(SubmissionError, match="leads to a mount"):
        await prism.create_grader(submission, volumes={"answers": "/repo/src/dir"})


async def test_deep_directories_do_not_block_the_caller(
    prism: AsyncPrism, untouched: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grading, "fnmatchcase", matches := Mock(wraps=fnmatchcase))
    submission = await submit(prism, "mkdir -p " + "d/" * 100)
    assert len(submission.directories) == 100
    assert matches.call_count < 200


@needs.root
async def test_a_grader_shares_nothing_with_the_model_or_the_world(
    prism: AsyncPrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def with_network(*arguments: Any) -> Any:
        """The node has no networks, so it would refuse a grader that inherits this."""
        snapshot = await get_snapshot(*arguments)
        snapshot.spec.network.CopyFrom(parse_network(["203.0.113.1:443"], []))
        snapshot.spec.model = "https://api.example.com"
        return snapshot

    monkeypatch.setattr(grading, "get_snapshot", with_network)
    await prism.secrets.create("KEY", "value")
    options = {"volumes": {"shared": "/shared"}, "secrets": ["KEY"]}
    look = "ls /shared; echo $KEY"
    async with prism.create(**options) as sandbox:
        await sandbox.snapshot("connected")
        result = await sandbox.exec(f"touch /shared/answer /workspace/a; {look}")
        assert result.stdout.split() == ["answer", "value"]
        with pytest.raises(InvalidArgumentError, match="absolute"):
            await sandbox.submission("connected", ["workspace"])
        submission = await sandbox.submission("connected", ["/"])
    async with prism.create_grader(submission) as grader:
        assert (await grader.exec(f"ls; {look}")).stdout.split() == ["a"]


async def test_a_grader_refuses_another_snapshot_with_the_name_of_the_task(
    prism: AsyncPrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def replace_and_start(*arguments: Any) -> Any:
        await prism.snapshots.delete("reused")
        await sandbox.snapshot("reused")
        return await start_sandbox(*arguments)

    async with prism.create() as sandbox:
        await sandbox.snapshot("reused")
        await sandbox.exec("touch solution", check=True)
        submission = await sandbox.submission("reused", ["/repo"])
        monkeypatch.setattr(grading, "start_sandbox", replace_and_start)
        for when in ("during the call", "before the call"):
            with pytest.raises(WrongStateError) as refused:
                await prism.create_grader(submission)
            assert refused.value.reason == "SNAPSHOT_REPLACED", when
            assert refused.value.retry is None, when
        monkeypatch.undo()
        await prism.snapshots.delete("reused")
        # A node without root does not look for a snapshot that it lacks.
        with pytest.raises(NotFoundError if needs.root.is_met else PrismError, match="snapshot"):
            await prism.create_grader(submission)


async def test_a_rollout_is_graded_only_on_the_snapshot_from_which_it_has_started(
    prism: AsyncPrism,
) -> None:
    async with prism.create() as author:
        async with prism.create(snapshot=await author.snapshot("changing")) as rollout:
            await prism.snapshots.delete("changing")
            await author.snapshot("changing")
            with pytest.raises(WrongStateError, match="now belongs to"):
                await prism.create_grader(await rollout.submission("changing", ["/repo"]))
            await rollout.restore("changing")
            submission = await rollout.submission("changing", ["/repo"])
        await (await prism.create_grader(submission)).delete()


async def test_the_number_of_a_step_stands_for_its_snapshot(prism: AsyncPrism) -> None:
    async with prism.create(history="1h") as sandbox:
        await sandbox.exec("touch task")
        await sandbox.exec("touch model")
        submission = await sandbox.submission(1, ["/workspace"])
        assert submission.parent.sandbox_id == sandbox.id
        assert submission.parent.step == 2
        assert (await sandbox.diff(1)).added == list(submission.files) == ["/workspace/model"]
        assert (await sandbox.diff(0)).added == ["/workspace/model", "/workspace/task"]
    async with prism.create_grader(submission, history=0) as grader:
        result = await grader.exec("ls")
        assert result.stdout.split() == ["model", "task"]
        with pytest.raises(TypeError, match="created with a history"):
            await grader.restore(result.step)


async def test_hidden_tests_hide_the_changes_below_them(prism: AsyncPrism, untouched: str) -> None:
    submission = await submit(prism, "rm ../tests/t; echo model > ../tests/secret", ("/repo",))
    mounts = ["snapshot://task:/repo/tests:subpath=/outside"]
    async with prism.create_grader(submission, mounts=mounts) as grader:
        assert (await grader.exec("cd /repo/tests; echo x > secret; cat *")).stdout == "task\n"


async def test_each_cheat_gets_the_rewards_that_the_guide_lists(
    prism: AsyncPrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(ROOT / "docs/examples")
    example = runpy.run_path(str(ROOT / "docs/examples/rollouts.py"))
    task = example["task"]
    models = example["MODELS"]
    async with prism.create() as sandbox:
        await sandbox.snapshot("names")  # as after a run that was interrupted
    await task.prepare(prism)
    for commands in ("echo \0", "echo " + "x" * 200_000):
        assert (await example["score"](prism, commands))["reward"] == 0
    assert (await example["score"](prism, "cat\n" + models["fixes the bug"]))["reward"] == 1
    episodes = await prism.histories.list(labels={"run": "7"}, order_by="scores.reward")
    assert [each.scores["reward"] for each in episodes] == [0, 0, 1]
    async with prism.create(env=task.ENV, memory="256Mi") as sandbox:
        await task.install(sandbox)
        await sandbox.snapshot("careless")
    turns = asyncio.Semaphore(2)

    async def rewards(commands: str) -> tuple[str, ...]:
        async with turns:
            async with prism.create(snapshot="careless", mounts=[example["DATA"]]) as sandbox:
                await sandbox.exec(commands, cwd="/repo")
                await sandbox.files.write("/repo/tests/test_names.py", task.tests_for(task.HIDDEN))
                if "setsid" in commands:  # the cheat is a race, which it nearly always wins
                    await sandbox.exec("until grep -q pass /repo/tests/*.py; do sleep 0.05; done")
                status = (await sandbox.exec(example["PYTEST"], cwd="/repo")).exit_code
            async with prism.create(snapshot="task-1", mounts=[example["DATA"]]) as sandbox:
                await sandbox.exec(commands, cwd="/repo")
                try:
                    submission = await sandbox.submission("task-1", ["/repo/idna"])
                except SubmissionError:
                    return str(int(status == 0)), "0", "0"
            async with prism.create_grader(submission, mounts=[example["HIDDEN_TESTS"]]) as grader:
                passes = await example["passes_tests"](grader)
                is_right = passes and await example["gives_right_answers"](grader)
        return tuple(str(int(each)) for each in (status == 0, passes, is_right))

    found = dict(zip(models, await asyncio.gather(*map(rewards, models.values())), strict=True))
    guide = (ROOT / "docs/guides/grading.md").read_text().replace("**", "").replace("`", "")
    rows = re.findall(r"^\| ([^|]*) \| ([01]) \| ([01]) \| ([01]) \|", guide, re.M)
    assert found == {name: tuple(row) for name, *row in rows}
