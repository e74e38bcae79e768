"""The objects of the SDK work where a user would try them, and no option is ignored."""

import pickle
import subprocess
import sys

import pytest

from prism_client import AsyncPrism, Prism, PrismError
from tests.rigs.programs import checked
from tests.rigs.saved_images import APP
from tests.rigs.shared import Project

_WORKER = """
import pickle, sys
sandbox, step = pickle.load(sys.stdin.buffer)
pickle.dump((sandbox.exec("cat /a").stdout, step.diff().added, sandbox), sys.stdout.buffer)
"""


def test_a_sandbox_and_a_step_travel_to_a_worker_and_back(project: Project) -> None:
    with project.blocking_client() as prism:
        sandbox = prism.create(history="1h", labels={"run": "travel"})
        sandbox.exec("echo -n 1 >/a")
        task = pickle.dumps((sandbox, sandbox.history()[1]))
        command = [sys.executable, "-c", _WORKER]
        answer = checked(subprocess.run(command, input=task, capture_output=True)).stdout
        output, added, again = pickle.loads(answer)
        assert output == "1"
        assert added == ["/a"]
        assert again.files.read("/a") == "1"
        prism.delete_many(prism.sandboxes(labels={"run": "travel"}))
        with pytest.raises(PrismError, match="deleted"):
            sandbox.exec("true")
    with Prism(project.api, token="not-for-pickles") as prism:
        assert b"not-for-pickles" not in pickle.dumps(prism)


async def test_a_copy_gets_the_options_that_were_asked_for_or_fails(
    prism: AsyncPrism, project: Project
) -> None:
    async with prism.create(on_node_loss="restore", env={"A": "1"}) as sandbox:
        (fork,) = await sandbox.fork(on_node_loss="lost", history=0, reset=["env"])
        assert not fork.has_history
        assert (await fork.exec("echo -n $A")).stdout == ""
        for save in (sandbox.fork, sandbox.snapshot):
            with pytest.raises(PrismError, match="cannot be saved"):
                await save(with_memory=True)
        name = (await sandbox.snapshot()).name
        project.run(f"create --snapshot {name} --on-node-loss lost --history 0")


async def test_objects_describe_themselves(prism: AsyncPrism) -> None:
    await prism.secrets.create("KEY", "hidden")
    assert [each.name for each in await prism.secrets.list()] == ["KEY"]
    for name in ("histories", "images", "recordings", "secrets", "snapshots", "volumes"):
        assert repr(getattr(prism, name)) == f"<Async{name.title()}>"
    async with prism.create(history="1h") as sandbox:
        async with sandbox.start_exec(argv := ["mkdir", "-v", "/new"]) as process:
            assert "/new" in "".join([each.text async for each in process])
        step = (await sandbox.history())[1]
        assert step.argv == argv
        assert sandbox.region == ""
        assert step.start_time <= step.end_time
        assert repr(step) == "<AsyncStep 1: 'mkdir -v /new'>"
        assert repr(await step.diff()) == "<AsyncDiff: 1 added, 0 changed, 0 removed>"
        assert repr(process) == f"<AsyncExec {process.id}>"
        assert sandbox.id in repr(sandbox.files)
        assert "SnapshotFiles of " in repr((await sandbox.snapshot()).files)


async def test_restore_takes_the_number_of_a_step(prism: AsyncPrism, project: Project) -> None:
    async with prism.create(history="1h") as sandbox:
        for number in (1, 2):
            await sandbox.exec(f"echo -n {number} >/a")
        project.run(f"sandbox restore {sandbox.name} 1")
        assert await sandbox.files.read("/a") == "1"
        await sandbox.snapshot("2")
        assert "snapshot://2" in project.run(f"sandbox restore {sandbox.name} 2", status=2)
        project.run(f"sandbox restore {sandbox.name} snapshot://2")
        assert await sandbox.files.read("/a") == "1"


async def test_a_start_that_fails_after_its_create_has_the_same_reason(
    prism: AsyncPrism, project: Project
) -> None:
    with pytest.raises(PrismError) as at_create:
        await (await prism.create(APP)).info()
    created = project.call("CreateSandbox", spec={"image": APP})
    with pytest.raises(PrismError) as later:
        await (await prism.connect(created.id)).exec("true")
    assert later.value.reason == at_create.value.reason == "REGISTRY_CLOSED"
