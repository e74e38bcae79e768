"""Parents, scores and exports of real episodes (docs/guides/episodes.md)."""

from pathlib import Path

import duckdb

from prism_client import AsyncPrism, AsyncSandbox, StepReference
from tests import needs
from tests.rigs.shared import Project

pytestmark = needs.sandboxes


async def test_each_copy_names_the_step_from_which_it_comes(
    project: Project, prism: AsyncPrism
) -> None:
    def parent(sandbox: AsyncSandbox) -> tuple[str, int]:
        found = project.call("GetSandbox", sandbox=sandbox.id).spec.parent
        return found.sandbox_id, found.step

    root = await prism.create(history="1h", cpu=0.1)
    await root.exec("mkdir /repo")
    task = await root.snapshot()
    await root.exec("true")
    (child,) = await root.fork(1)
    assert parent(root) == ("", 0)
    assert parent(child) == (root.id, 2)
    await child.exec("touch /repo/a")
    step = (await child.history())[0].snapshot
    (unrecorded,) = await child.fork(1, history=0)
    assert parent(unrecorded) == (child.id, 1)
    assert parent((await unrecorded.fork(1))[0]) == ("", 0)
    for snapshot, expected in (
        (task, (root.id, 1)),
        (step, (child.id, 0)),
        (await child.snapshot(), (child.id, 1)),
        (await unrecorded.snapshot(), ("", 0)),
    ):
        # Other APIs send only the image.
        async with prism.create(f"snapshot://{snapshot}") as plain:
            assert parent(plain) == expected
        async with prism.create(snapshot=snapshot) as copy:
            assert parent(copy) == expected
    async with prism.create_grader(await child.submission(task, ["/repo"])) as grader:
        assert parent(grader) == (child.id, 1)
    await child.restore(0)
    await root.restore(task)
    assert parent(root) == ("", 0)
    assert parent(child) == (root.id, 2)
    await root.stop()
    assert parent((await root.fork(1))[0]) == (root.id, (await root.history())[-1].number)


async def test_a_deleted_episode_is_scored_found_and_exported(
    project: Project, prism: AsyncPrism, tmp_path: Path
) -> None:
    async with prism.create(history="1h", labels={"run": "7"}) as sandbox:
        await sandbox.exec("cd /tmp; touch $(seq 150) test_a")
        (branch,) = await sandbox.fork(1)
        await branch.delete()
    await prism.histories.annotate(sandbox.id, scores={"reward": -1}, metadata={"task": "a/0"})
    (found,) = await prism.histories.list(filter="scores.reward < 1", changed="/tmp/test_*")
    assert found.sandbox_id == sandbox.id
    assert found.metadata == {"task": "a/0"}
    copy = await prism.histories.get(branch.id)
    assert copy.parent == StepReference(sandbox.id, 1)
    assert copy.scores == {}

    project.run(f"history export -l run=7 --format parquet {tmp_path}")
    with duckdb.connect() as database:
        for table in ("episodes", "steps", "changes"):
            database.read_parquet(f"{tmp_path}/{table}/*.parquet").create_view(table)
        rows = database.sql(
            "SELECT task, scores['reward'], steps.cpu_s > 0, count(*) FROM episodes "
            "JOIN steps USING (sandbox_id) JOIN changes USING (sandbox_id, step) "
            "WHERE path LIKE '/tmp/_%' GROUP BY ALL"
        )
        has_used_cpu = True if needs.cgroups.is_met else None
        assert rows.fetchall() == [("a/0", -1, has_used_cpu, 151)]
