"""Nodes compare and read the files of sandboxes and snapshots.

PRISM_COPY_ROUNDS and PRISM_COPY_SEED: see `test_exact_copies.py`.
"""

import ast
import json
import os
import pickle
import random
import tarfile
from pathlib import Path

import pytest

from prism_client import (
    AsyncDiff,
    AsyncPrism,
    AsyncSandbox,
    NotFoundError,
    WrongStateError,
)
from tests import needs
from tests.integration.data_images import data_image, run
from tests.integration.random_changes import PROGRAM, ROUNDS, SEED, python
from tests.rigs.cluster import Cluster
from tests.rigs.programs import run_program
from tests.rigs.saved_images import BASE
from tests.rigs.shared import Project

pytestmark = needs.sandboxes

#: Prints all facts that count for a diff, by the path.
_FACTS = PROGRAM.partition("\nif __name__")[0] + (
    """
found = {}
for path, it in walk():
    facts = [it.st_mode, it.st_uid, it.st_gid]
    if stat.S_ISLNK(it.st_mode):
        facts.append(os.readlink(path))
    if stat.S_ISREG(it.st_mode):
        facts.append(hashlib.sha256(open(path, "rb").read()).hexdigest())
    if stat.S_ISREG(it.st_mode) or stat.S_ISDIR(it.st_mode):
        facts += ((name, os.getxattr(path, name)) for name in sorted(os.listxattr(path)))
    found[os.fsdecode(path)] = facts
print(ascii(found))
"""
)
Facts = dict[str, list[object]]


async def facts(sandbox: AsyncSandbox) -> Facts:
    found: Facts = ast.literal_eval((await python(sandbox, _FACTS))[0])
    return found


def paths(diff: AsyncDiff) -> tuple[list[str], ...]:
    return sorted(diff.added), sorted(diff.changed), sorted(diff.removed)


def expected(old: Facts, new: Facts) -> tuple[list[str], ...]:
    changed = [path for path in old.keys() & new.keys() if old[path] != new[path]]
    return sorted(new.keys() - old.keys()), sorted(changed), sorted(old.keys() - new.keys())


#: Removes the paths in one file, and unpacks an archive. It lacks pipes, sockets and set-id bits.
_APPLY = """
import json, os, shutil, stat, subprocess
orders = json.load(open("/tmp/orders"))
for path in reversed(orders["removed"]):
    (os.rmdir if stat.S_ISDIR(os.lstat(path).st_mode) else os.unlink)(path)
for path, mode in orders["changed"].items():
    if not stat.S_ISDIR(os.lstat(path).st_mode):
        os.unlink(path)
    elif not stat.S_ISDIR(mode):
        os.rmdir(path)
    else:
        for name in os.listxattr(path):
            os.removexattr(path, name)
subprocess.run("tar -xpf /tmp/changes --numeric-owner --xattrs --xattrs-include=* -C /".split(),
               check=True)
for path, (mode, uid, gid) in orders["special"].items():
    os.mknod(path, mode)
    os.chown(path, uid, gid)
    os.chmod(path, mode)
for path, bits in orders["set-id"].items():
    os.chmod(path, os.stat(path).st_mode | bits)
"""


@pytest.mark.timeout(120 + 30 * ROUNDS)
async def test_a_snapshot_and_a_diff_give_the_files_of_the_sandbox_under_random_changes(
    tmp_path: Path,
) -> None:
    choice = random.Random(SEED)
    archive = tmp_path / "changes"
    async with Cluster(tmp_path, 2, agents=["one", "two"]) as cluster:
        sandbox = await cluster.prism.create(node_selector={"n": "one"})
        first = of_image = await facts(sandbox)
        steps = [(await sandbox.snapshot(), first)]
        for _ in range(ROUNDS):
            count = choice.choice((1, 5, 20, 80))
            await python(sandbox, PROGRAM, "change", choice.randrange(10**9), count)
            now = await facts(sandbox)
            (earlier, then) = choice.choice(steps)
            assert paths(await sandbox.diff()) == expected(first, now)
            diff = await sandbox.diff(earlier)
            assert paths(diff) == expected(then, now)

            await diff.save(archive)
            orders = {
                "removed": diff.removed,
                "changed": {path: now[path][0] for path in diff.changed},
                "set-id": {
                    path: bits
                    for path in (*diff.added, *diff.changed)
                    if (bits := now[path][0] & 0o6000)  # type: ignore[operator]
                },
                "special": {
                    path: now[path]
                    for path in (*diff.added, *diff.changed)
                    if oct(now[path][0])[2:-4] in ("1", "14")  # type: ignore[arg-type]
                },
            }
            async with cluster.prism.create(snapshot=earlier) as made:
                await made.files.write("/tmp/orders", json.dumps(orders))
                await made.files.write("/tmp/changes", archive.read_bytes())
                await python(made, _APPLY)
                assert await facts(made) == now

            steps.append((step := await sandbox.snapshot(), now))
            assert paths(await step.diff()) == expected(of_image, now)
            assert paths(await earlier.diff(step)) == expected(now, then)
            if choice.random() < 0.5:
                await sandbox.delete()
                node = {"n": choice.choice(("one", "two"))}
                sandbox = await cluster.prism.create(snapshot=step, node_selector=node)
                first = now


async def test_only_real_changes_count_and_no_program_of_the_sandbox_is_asked(
    prism: AsyncPrism, project: Project, tmp_path: Path
) -> None:
    project.run(f"image import {data_image(tmp_path / 'image')} {BASE}")
    volume = ""
    if needs.root.is_met:
        project.run("volume create shared")
        volume = "--volume shared:/mnt/shared"
    project.run(
        f"create box --image {BASE} {volume} --mount /data/moved"
        " --mount /own/new --mount /data/removed:nocopy"
    )
    sandbox = await prism.connect("box")
    await run(
        sandbox,
        "cd /data; busybox touch first; echo second > second;"
        f"{'echo a > /mnt/shared/a;' if volume else ''}"
        "echo a > /tmp/a; rm /tmp/a; echo b >> /etc/hosts; busybox chown -h 0 link",
    )
    assert paths(await sandbox.diff()) == ([], [], [])

    await run(
        sandbox,
        "cd /data; echo Kept > kept; busybox touch -r second kept; busybox chmod 700 first;"
        "echo b > moved/a; echo c > /own/new/c; busybox mv replaced renamed; rm /bin/busybox",
    )
    found = (
        ["/data/renamed", "/data/renamed/old", "/own", "/own/new", "/own/new/c"],
        ["/data/first", "/data/kept", "/data/moved/a"],
        ["/bin/busybox", "/data/replaced", "/data/replaced/old"],
    )
    assert paths(await sandbox.diff()) == found
    patch = await (await sandbox.diff(path="/data/moved")).patch()
    assert patch.endswith(" 100644\n--- a/a\n+++ b/a\n@@ -1 +1 @@\n-moved/a\n+b\n")
    await sandbox.stop()
    assert paths(await sandbox.diff()) == found
    assert project.run("sandbox diff box /own") == "A /own/\nA /own/new/\nA /own/new/c\n"
    assert "\n-kept\n+Kept\n" in project.run("sandbox diff box /data/kept --patch")
    with pytest.raises(NotFoundError, match="'/nothing': no such file"):
        await sandbox.diff(path="/nothing")
    with pytest.raises(NotFoundError, match="no snapshot 'nothing'"):
        await sandbox.diff("nothing")

    step = await sandbox.snapshot("step")
    assert paths(await step.diff()) == found
    assert await step.files.read("/own/new/c") == "c\n"
    assert not await (await prism.create(snapshot=step, reset=["volumes"])).diff()
    await sandbox.restore(step)
    await sandbox.files.write("/data/later", "text")
    assert paths(await sandbox.diff()) == (["/data/later"], [], [])


async def test_snapshots_of_two_nodes_give_a_patch_for_git(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 2, "--copies", "1", agents=["one", "two"]) as cluster:
        cluster.run(f"image import {data_image(tmp_path / 'image')} {BASE} --node one")
        steps = []
        for node in ("one", "two"):
            async with cluster.prism.create(BASE, node_selector={"n": node}) as sandbox:
                await run(sandbox, f"cd /data; echo {node} | busybox tee -a kept {node} .git")
                await sandbox.files.write("/data/random", os.urandom(1_500_000))
                steps.append(await sandbox.snapshot(node))
        diff = await steps[1].diff(steps[0])
        changed = ["/data/.git", "/data/kept", "/data/random"]
        assert paths(diff) == (["/data/two"], changed, ["/data/one"])
        for step in steps:
            await step.files.download("/data", tmp_path / f"files-{step}")
            (tmp_path / f"files-{step}/.git").unlink()
        patch = await diff.patch("/data")
        script = "git apply && diff -r . ../files-two"
        old = tmp_path / "files-one"
        run_program("sh", "-c", script, text=patch, cwd=old)


async def test_the_files_of_a_snapshot_are_read_without_a_sandbox(
    prism: AsyncPrism, project: Project, tmp_path: Path
) -> None:
    (tmp_path / "secret").write_text("of the node")
    async with prism.create() as sandbox:
        await sandbox.exec(
            f"echo text > main.py; ln -s {tmp_path}/secret out; ln -s ../usr/share in;"
            "mkfifo pipe; truncate -s 3M holes; echo end >> holes; echo new > /usr/share/new",
            user="root",
            check=True,
        )
        shell = await sandbox.files.read_bytes("/bin/sh")
        listed = await sandbox.files.list("/workspace")
        step = await sandbox.snapshot("step")
    assert await step.files.list("/workspace") == listed
    assert await step.files.read("main.py") == "text\n"
    assert await step.files.read("in/new") == "new\n"
    assert await step.files.read_bytes("holes") == bytes(3 << 20) + b"end\n"
    assert await step.files.read_bytes("/bin/sh") == shell
    assert (await step.files.stat("out")).type == "symlink"
    assert not await step.files.exists(f"../../{tmp_path}/secret")
    with pytest.raises(NotFoundError, match="'out': no such file"):
        await step.files.read("out")
    with pytest.raises(WrongStateError, match="not a regular file"):
        await step.files.read("pipe")
    assert project.run("snapshot cat step main.py") == "text\n"
    assert project.run("snapshot diff step /usr") == "A /usr/share/new\n"
    assert "write --since before its name" in project.run("snapshot diff step step", status=1)

    with project.blocking_client() as blocking:
        again = blocking.snapshots.open("step")
        assert again.files.read("main.py") == "text\n"
        assert pickle.loads(pickle.dumps(again)) == "step"
        assert not again.diff(step)
        again.diff().save(tmp_path / "changes", "/workspace")
    with tarfile.open(tmp_path / "changes") as archive:
        assert archive.getnames() == ["holes", "in", "main.py", "out"]


async def test_changes_leave_a_sandbox_without_privileges_and_ignored_files(
    prism: AsyncPrism, project: Project, tmp_path: Path
) -> None:
    sandbox = await prism.create(name="box")
    script = "git init -q; echo '*.o' > .gitignore; git add .; touch a.o; chmod 6755 a.o; ln a.o b"
    await sandbox.exec(script, check=True)
    diff = await sandbox.diff(path="/workspace")
    assert "a.o" not in await diff.patch()
    assert "a.o" in await diff.patch(with_ignored=True)
    assert "a.o" in project.run("sandbox diff box --patch --with-ignored")
    await diff.save(tmp_path / "changes")
    with tarfile.open(tmp_path / "changes") as archive:
        assert [archive.getmember(name).mode for name in ("a.o", "b")] == [0o755] * 2
    assert "0000755\0" in project.run("cp box:/workspace/b -")
    assert "0006755\0" in project.run("cp -a box:/workspace/b -")


#: The agent saves the disk of each sandbox, as it does for a virtual machine.
_AS_MACHINES = """
from prism_agent.sandboxes.access import SandboxAccess
async def mark(*_):
    return True
SandboxAccess._mark_disk = mark
"""


async def test_a_node_without_machines_refuses_the_files_in_a_disk(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=_AS_MACHINES) as cluster:
        sandbox = await cluster.prism.create()
        step = await sandbox.snapshot("step")
        for call in (step.diff, lambda: step.files.read("/etc/passwd")):
            with pytest.raises(WrongStateError, match="virtual machine") as raised:
                await call()
            assert raised.value.reason == "FILES_IN_DISK"
