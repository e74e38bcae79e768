"""What Prism shows of a copy is what its programs read, although its files are in layers."""

import asyncio
import os
import shutil
import tarfile
import tempfile
from functools import partial
from pathlib import Path

import pytest

from prism_client import AsyncPrism, PrismError, WrongStateError
from tests import needs
from tests.integration.data_images import run
from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import busybox_image, directory, file, layer, member
from tests.rigs.saved_images import APP, BASE
from tests.rigs.shared import Project
from tests.rigs.waiting import until_result

pytestmark = needs.sandboxes

_DESCRIBE = (
    "for it in /top $(busybox find /data | busybox sort); do"
    "  busybox stat -c '%n %a %u' $it; [ -d $it ] || cat $it;"
    "done"
)
_PERL_LINKS = [it for it in Path("/usr/bin").glob("perl5*") if it.lstat().st_nlink > 1]
#: The place of `s_feature_incompat` in the superblock of ext4.
_FEATURES_OFFSET = 1024 + 0x60
#: A flag in that field, which only a clean unmount clears.
_NEEDS_RECOVERY = 4
#: For agents: all reading happens in workers.
_WORKERS = "from prism_agent.data.workers import allowance; allowance.SMALL_BYTES = 0"
#: For agents: until a file exists, they mount the system directories as release 0.1.0 does.
_DIRECT_MOUNTS = """
import os
from prism_agent.runtime import layout
public = layout.public_settings
layout.public_settings = lambda *args: public(*args) if os.path.exists({until!r}) else ()
"""


def _linked_image(path: Path) -> str:
    """Return an image in which /data/first has many names. A second layer hides one of them."""
    names = "second", "far/away/a", "moved/a", "emptied/a", "removed", "hidden"
    members = [directory(f"data/{it}", 0o750, 7) for it in ("far", "far/away", "moved", "emptied")]
    members = [directory("data"), *members, file("data/first", "old\n")]
    for name in ("top", *(f"data/{it}" for it in names)):
        members.append(member(name, tarfile.LNKTYPE, target="data/first"))
    upper = layer([directory("data"), file("data/hidden", "other\n")])
    layout = busybox_image(path, layers=[layer(members), upper])
    return shutil.make_archive(str(layout), "tar", layout)


def _add_private_files(top: Path) -> None:
    top.chmod(0o755)
    (top / "closed").mkdir(0o700)
    for name, mode in {"public": 0o644, "private": 0o600, "closed/file": 0o644}.items():
        (top / name).write_text(name)
        (top / name).chmod(mode)


def _hidden_write(path: object) -> str:
    return f"cp -p {path} {path}.kept; echo new > {path}; mv {path}.kept {path}"


async def test_a_write_through_a_hard_link_of_the_image_shows_under_all_names(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, agents=["one", "two"], agent_prelude=_WORKERS) as cluster:
        prism = cluster.prism
        cluster.run(f"image import {_linked_image(tmp_path / 'image')} {BASE}")
        async with prism.create(BASE) as first:
            await run(
                first,
                "cd /bin; for it in cp mv; do busybox ln -sf busybox $it; done; cd /data;"
                "echo > a; busybox ln a b; mv moved renamed; rm -r removed emptied; mkdir emptied",
            )
            task = await first.snapshot()
        sandbox = await prism.create(snapshot=task, history="1h")
        await run(sandbox, _hidden_write("/data/first"))
        changed = ["/data/far/away/a", "/data/renamed/a", "/data/second", "/top"]
        assert await run(sandbox, f"cat {' '.join(changed)}") == "new\n" * 4
        diff = await sandbox.diff()
        assert diff.added == []
        assert diff.changed == changed
        assert diff.removed == []

        await run(sandbox, "echo newer > /top; rm /top; echo > /top")
        files = await run(sandbox, _DESCRIBE)
        node = (await sandbox.info()).node
        await sandbox.commit(APP)
        for copy in (
            await prism.create(APP),
            await prism.create(snapshot=await sandbox.snapshot()),
            await prism.create(snapshot=(await sandbox.history())[-1].snapshot),
            *await sandbox.fork(1, node_selector={"n": "two" if node == "one" else "one"}),
        ):
            assert await run(copy, _DESCRIBE) == files
            await copy.delete()
        await sandbox.stop()
        cluster.control.call("DrainNode", node=node)
        await sandbox.start()
        assert (await sandbox.info()).node != node
        assert await run(sandbox, _DESCRIBE) == files


@needs.root
async def test_a_disk_with_an_index_for_a_system_directory_keeps_its_changes(
    tmp_path: Path,
) -> None:
    needs.Need(
        "a perl with a hard link", lambda: _PERL_LINKS, "use Debian 12", is_optional=True
    ).check()
    prelude = _DIRECT_MOUNTS.format(until=str(upgraded := tmp_path / "upgraded"))
    async with Cluster(tmp_path, agents=["one"], agent_prelude=prelude) as cluster:
        first = await cluster.prism.create()
        await run(first, "touch /usr/a; ln /usr/a /usr/b")
        sandbox = await cluster.prism.create(snapshot=await first.snapshot())
        await run(sandbox, _hidden_write(_PERL_LINKS[0]))
        await sandbox.stop()
        upgraded.touch()
        await sandbox.start()
        assert await run(sandbox, "cat /usr/bin/perl") == "new\n"
        assert (await sandbox.diff()).changed == ["/usr/bin/perl"]


@needs.root
async def test_hard_links_in_a_system_directory_stay_linked_in_copies(prism: AsyncPrism) -> None:
    sandbox = await prism.create(history="1h")
    await run(sandbox, "cd /usr; mkdir -p d/e; echo 0 > d/e/a; ln d/e/a bin/b; echo kept > d/c")
    await run(sandbox, "mv /usr/d /usr/lib/moved")
    read = "cd /usr/lib/moved; stat -c %h e/a; cat e/a c"
    for number in "12":
        (sandbox,) = await sandbox.fork(1)
        assert await run(sandbox, f"echo {number} > /usr/bin/b; {read}") == f"2\n{number}\nkept\n"
    await sandbox.restore((await sandbox.history())[-1].number)
    assert await run(sandbox, f"echo 3 > /usr/bin/b; {read}") == "2\n3\nkept\n"


@needs.root
async def test_a_snapshot_shows_no_private_file_of_the_node(prism: AsyncPrism) -> None:
    with tempfile.TemporaryDirectory(prefix="prism-test-", dir="/usr/local") as top:
        _add_private_files(Path(top))
        sandbox = await prism.create()
        await run(sandbox, f"echo own > {top}/own; chmod 600 {top}/own")
        files = (await sandbox.snapshot()).files
        assert await files.read(f"{top}/public") == "public"
        assert await files.read(f"{top}/own") == "own\n"
        assert "root:" in await files.read("/etc/shadow")
        for call, name in (
            (files.read, "private"),
            (files.read, "closed/file"),
            (files.list, "closed"),
        ):
            with pytest.raises(PrismError, match="ermission denied"):
                await call(f"{top}/{name}")


async def test_restores_and_forks_cannot_pile_up_files_beyond_the_disk_limit(
    prism: AsyncPrism,
) -> None:
    sandbox = await prism.create(disk="64Mi", history="1h")
    await run(sandbox, "head -c 40M /dev/zero > a; ln a /opt/a; truncate -s 1G holes")
    await sandbox.restore((await sandbox.history())[-1].number)
    await run(sandbox, "head -c 40M /dev/zero > b")
    step = (await sandbox.history())[-1]
    refusal = "81 MiB of files, but the limit is 64 MiB"
    with pytest.raises(WrongStateError, match="needs a disk of 8") as restore:
        await sandbox.restore(step.number)
    with pytest.raises(PrismError, match=refusal) as create:
        await run(await prism.create(snapshot=await sandbox.snapshot()), "true")
    with pytest.raises(PrismError, match=refusal) as fork:
        await run((await sandbox.fork(1))[0], "true")
    assert [it.value.origin for it in (restore, create, fork)] == ["sandbox"] * 3
    await run(await prism.create(snapshot=step.snapshot, disk="128Mi"), "cmp a b")
    await run(sandbox, "cmp a b; rm b")
    await sandbox.restore((await sandbox.history())[-1].number)


async def test_a_recovered_sandbox_keeps_more_files_than_its_limit(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        sandbox = await cluster.prism.create(disk="64Mi", on_node_loss="restore")
        await run(sandbox, "head -c 40M /dev/zero > a")
        await sandbox.restore(await sandbox.snapshot())
        await run(sandbox, "head -c 40M /dev/zero > b")
        cluster.run(f"node drain {(await sandbox.info()).node} --wait")
        await sandbox.stop()
        await sandbox.start()
        await run(sandbox, "cmp a b")


async def test_the_remedies_of_the_docs_for_mappings_and_git_work_in_a_fork(
    prism: AsyncPrism,
) -> None:
    mapping = (
        "import mmap, os; it = mmap.mmap(os.open('f', os.O_RDONLY), 0, prot=mmap.PROT_READ);"
        "os.write(os.open('f', os.O_WRONLY), b'new'); print(it[:3].decode())"
    )
    sandbox = await prism.create()
    await run(sandbox, "echo old > f; git init -q; git add f")
    (fork,) = await sandbox.fork()
    assert await run(fork, "git update-index -q --refresh; git diff-files") == ""
    assert await run(fork, f'touch -a f; python3 -c "{mapping}"') == "new\n"


async def test_a_grader_has_room_for_a_changed_database(prism: AsyncPrism) -> None:
    first = await prism.create(disk="64Mi")
    await run(first, r"printf 'SQLite format 3\0' | cat - /dev/zero | head -c 32M > db")
    await run(first, "chown 7 db; chmod 600 db")
    model = await prism.create(snapshot=(task := await first.snapshot()))
    await run(model, "echo row >> db")
    grader = await prism.create_grader(await model.submission(task, ["/workspace"]))
    assert await run(grader, "tail -c 4 db; stat -c '%u %a' db") == "row\n7 600\n"


async def test_a_restore_and_a_delete_do_not_abort_the_journal(
    prism: AsyncPrism, project: Project
) -> None:
    """The kernel would report that on the console. All tests share its log, so look at the disk."""
    sandbox = await prism.create()
    agent = project.cluster.agents[(await sandbox.info()).node]
    for end in (partial(sandbox.restore, await sandbox.snapshot()), sandbox.delete):
        await run(sandbox, "echo new > file")
        with (agent.data_dir / "sandboxes" / sandbox.id / "disk").open("rb") as disk:
            await end()
            await until_result(partial(asyncio.to_thread, os.fstat, disk.fileno()), _is_removed)
            assert not os.pread(disk.fileno(), 1, _FEATURES_OFFSET)[0] & _NEEDS_RECOVERY


def _is_removed(status: os.stat_result) -> bool:
    return not status.st_nlink
