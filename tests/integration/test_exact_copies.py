"""A sandbox from a snapshot has the files of its original, and behaves like it.

PRISM_COPY_ROUNDS sets the number of copies in each test, and PRISM_COPY_SEED the random changes.
"""

import asyncio
import os
import random
import time
from pathlib import Path

import pytest

from prism_client import AsyncSandbox
from tests import needs
from tests.integration.random_changes import PROGRAM, ROUNDS, SEED, python
from tests.rigs.cluster import Cluster

pytestmark = needs.sandboxes


async def copy_of(cluster: Cluster, sandbox: AsyncSandbox, name: str, node: str) -> AsyncSandbox:
    await sandbox.snapshot(name)
    copy = await cluster.prism.create(snapshot=name, node_selector={"n": node})
    await cluster.prism.snapshots.delete(name)
    return copy


@pytest.mark.timeout(120 + 30 * ROUNDS)
async def test_copies_of_copies_on_other_nodes_stay_equal_under_random_changes(
    tmp_path: Path,
) -> None:
    choice = random.Random(SEED)
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        began_ns = time.time_ns()
        # This one never becomes a copy, so its kernel says what is right.
        model, sandbox = [await cluster.prism.create(node_selector={"n": "one"}) for _ in "12"]
        # Many files, so that later steps get layers of their own.
        for each in (model, sandbox):
            await each.exec("mkdir /srv/many; cd /srv/many; seq 9000 | xargs touch", user="root")
        for number in range(ROUNDS):
            for step in range(choice.randint(1, 4)):
                change = "change", choice.randrange(10**9), choice.choice((1, 5, 20, 80))
                assert await python(sandbox, PROGRAM, *change) == await python(
                    model, PROGRAM, *change
                )
                await sandbox.snapshot(f"step-{number}-{step}")
            files = await python(sandbox, PROGRAM, "describe", began_ns)
            copy = await copy_of(cluster, sandbox, f"copy-{number}", choice.choice(("one", "two")))
            await sandbox.delete()
            sandbox = copy
            assert await python(copy, PROGRAM, "describe", began_ns) == files
            assert await python(copy, PROGRAM, "describe") == await python(
                model, PROGRAM, "describe"
            )


@pytest.mark.timeout(120 + 30 * ROUNDS)
async def test_branches_and_restores_of_steps_stay_equal_under_random_changes(
    tmp_path: Path,
) -> None:
    choice = random.Random(SEED)
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        began_ns = time.time_ns()
        prism = cluster.prism
        async with prism.create() as first:
            await first.exec("mkdir /srv/many; cd /srv/many; seq 2000 | xargs touch", user="root")
            await python(first, PROGRAM, "change", SEED, 40)
            await first.snapshot("task")
        sandbox = await prism.create(snapshot="task", history="1h")
        await prism.snapshots.delete("task")
        for number in range(ROUNDS):
            states = []
            for _ in range(choice.randint(2, 4)):
                if choice.random() < 0.1:
                    agent = cluster.agents[(await sandbox.info()).node]
                    await agent.kill()
                    await agent.start()
                change = "change", choice.randrange(10**9), choice.choice((1, 5, 20, 80))
                await python(sandbox, PROGRAM, *change)
                files = await python(sandbox, PROGRAM, "describe", began_ns)
                states.append(((await sandbox.history())[-1], files))
                assert not await sandbox.diff(since=states[-1][0].number)
            for step, files in choice.sample(states, 2):
                if number % 2:
                    node = choice.choice(("one", "two"))
                    await sandbox.delete()
                    sandbox = await prism.create(snapshot=step.snapshot, node_selector={"n": node})
                else:
                    await sandbox.restore(step.number)
                assert await python(sandbox, PROGRAM, "describe", began_ns) == files


_WRITE_TO_A_MAPPING = """
import mmap, sys
with open("mapped", "w+b") as file:
    file.truncate(1)
    page = mmap.mmap(file.fileno(), 1)
for line in sys.stdin.buffer:
    page[0] = line[0]
    print(flush=True)
"""


async def test_a_step_has_each_write_to_a_page_that_stays_mapped(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        sandbox = await cluster.prism.create(history="1h")
        async with sandbox.start_exec(["python3", "-c", _WRITE_TO_A_MAPPING], stdin=True) as writer:
            lines = writer.lines()
            for letter in "abcde":
                await writer.write(f"{letter}\n")
                await anext(lines)
                for _ in range(2):
                    await sandbox.exec("true")
                    assert (
                        await (await sandbox.history())[-1].snapshot.files.read("mapped") == letter
                    )


@pytest.mark.timeout(120 + 30 * ROUNDS)
async def test_a_sandbox_and_its_volume_stay_equal_when_they_move_to_new_file_systems(
    tmp_path: Path,
) -> None:
    choice = random.Random(SEED)
    nodes = ["one", "two"]
    links = "cd /var/cache; mkdir -p p/q r; echo 1 > p/q/a; ln p/q/a r/a; ln r/a z"
    async with Cluster(tmp_path, 1, "--copies=1", agents=nodes) as cluster:
        began_ns = time.time_ns()
        cluster.run("node cordon two")
        async with cluster.prism.create() as first:
            await python(first, PROGRAM, "change", SEED, 80)
            await first.exec(links, user="root", check=True)
            await first.snapshot("first")
        sandbox = await cluster.prism.create(snapshot="first", volumes={"data": "/var/log"})
        # This one never moves, so its kernel says what is right.
        model = await cluster.prism.create(snapshot="first", volumes={"model": "/var/log"})
        cluster.run("node uncordon two")
        for each in (model, sandbox):
            await each.exec("echo 2 >> /var/cache/z", user="root", check=True)
        for number in range(ROUNDS // 2):
            # At first, only the index of overlayfs shows that write under the other names.
            change = "change", choice.randrange(10**9), number and choice.choice((20, 80, 200))
            assert await python(sandbox, PROGRAM, *change) == await python(model, PROGRAM, *change)
            files = await python(sandbox, PROGRAM, "describe", began_ns)
            diff = await changed_paths(sandbox)
            old = file_systems(tmp_path / nodes[0], sandbox.id, volume_id(cluster))
            await sandbox.stop()
            cluster.run(f"node drain {nodes[0]} --deadline 1h")
            await sandbox.restart()  # it waits for the move
            cluster.run(f"node uncordon {nodes[0]}")
            nodes.reverse()
            assert old.isdisjoint(file_systems(tmp_path / nodes[0], sandbox.id, volume_id(cluster)))
            assert await python(sandbox, PROGRAM, "describe", began_ns) == files
            assert await changed_paths(sandbox) == diff
        assert await python(sandbox, PROGRAM, "describe") == await python(
            model, PROGRAM, "describe"
        )


async def changed_paths(sandbox: AsyncSandbox) -> tuple[list[str], ...]:
    diff = await sandbox.diff()
    return diff.added, diff.changed, diff.removed


def volume_id(cluster: Cluster) -> str:
    return str(cluster.control.call("GetVolume", name="data").id)


def file_systems(data: Path, sandbox_id: str, volume_id: str = "") -> set[bytes]:
    """Return the UUIDs that mkfs.ext4 has given to the disk of a sandbox, and to a volume."""
    found = set()
    for path in (
        data / "sandboxes" / sandbox_id / "disk",
        *data.glob(f"volumes/{volume_id or '-'}"),
    ):
        with path.open("rb") as file:
            found.add(os.pread(file.fileno(), 16, 1024 + 104))
    return found


#: Two files have the same number, except while the first one is ahead. No write is a system call.
_MAPPED = """
import mmap, os
pages = [mmap.mmap(os.open(name, os.O_RDWR), 4096) for name in ("first", "second")]
for number in range(1, 10**12):
    for page in pages:
        memoryview(page).cast("Q")[0] = number
"""
_READ_MAPPED = """
print(*(int.from_bytes(open(it, "rb").read(8), "little") for it in ("first", "second")), sep="\\n")
"""
#: Each transaction moves money between two accounts.
_SQLITE = """
import random, sqlite3, sys
db = sqlite3.connect(sys.argv[1])
db.execute("pragma journal_mode=" + sys.argv[1])
db.execute("create table accounts(id integer primary key, money, filler)")
db.executemany("insert into accounts values(?, 0, randomblob(3000))", [[n] for n in range(500)])
db.commit()
open(sys.argv[1] + ".ready", "w").close()
while True:
    for change in ((7, random.randrange(500)), (-7, random.randrange(500))):
        db.execute("update accounts set money = money + ? where id = ?", change)
    db.commit()
"""
_CHECK_SQLITE = """
import sqlite3
for db in map(sqlite3.connect, ("wal", "delete")):
    check = db.execute("pragma integrity_check").fetchall()
    print(*check, *db.execute("select sum(money), count(*) from accounts"))
"""


@pytest.mark.timeout(120 + 30 * ROUNDS)
async def test_a_snapshot_is_of_one_moment_while_databases_and_a_mapping_are_written(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster, cluster.prism.create() as sandbox:
        await sandbox.exec("truncate -s 4096 first second", check=True)
        for name, program in (("mapped.py", _MAPPED), ("sqlite.py", _SQLITE)):
            await sandbox.files.write(name, program)
        await sandbox.exec(
            "for it in mapped.py 'sqlite.py wal' 'sqlite.py delete'; do"
            "  nice python3 $it >/dev/null 2>&1 & done;"
            "until [ -e wal.ready -a -e delete.ready ] && ! cmp -s -n 8 second /dev/zero; do"
            "  sleep 0.1; done",
            check=True,
        )
        latest = 0
        for number in range(ROUNDS):
            copy = await copy_of(cluster, sandbox, f"copy-{number}", "one")
            first, second = map(int, await python(copy, _READ_MAPPED))
            assert second in (first, first - 1)
            assert first > latest
            latest = first
            assert await python(copy, _CHECK_SQLITE) == ["('ok',) (0, 500)"] * 2
            await copy.delete()


_WRITE_TWICE = """
import mmap, os
page = mmap.mmap(os.open("mapped", os.O_RDWR), 4096)
while True:
    page[:3] = open("orders", "rb").read()
    open("answers", "wb").close()
"""


async def test_a_second_write_to_a_mapped_page_is_in_the_next_snapshot(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster, cluster.prism.create() as sandbox:
        await sandbox.files.write("write.py", _WRITE_TWICE)
        await sandbox.exec("truncate -s 4096 mapped; mkfifo orders answers", check=True)
        await sandbox.exec("python3 write.py >/dev/null 2>&1 &", check=True)
        for word in ("one", "two", "six"):
            await sandbox.exec(f"printf {word} > orders; cat answers", check=True)
            await sandbox.snapshot(word)
        for word in ("one", "two", "six"):
            async with cluster.prism.create(snapshot=word) as copy:
                assert (await copy.exec("head -c 3 mapped")).stdout == word


_WRITE_ONCE = """
import mmap, os, sys
page = mmap.mmap(os.open("mapped", os.O_RDWR), 4096)
page[:3] = page[:3] and sys.argv[1].encode()
"""


async def test_steps_without_programs_need_no_flush_and_see_new_mappings(tmp_path: Path) -> None:
    prelude = "from prism_agent.data.snapshots import scan; scan.libc = None"
    async with Cluster(tmp_path, agents=["one"], agent_prelude=prelude) as cluster:
        sandbox = await cluster.prism.create(history="1h")
        await sandbox.exec("head -c 4096 /dev/zero > mapped", check=True)
        words = ["one", "two", "six"]
        for word in words:
            await sandbox.exec(["python3", "-Bc", _WRITE_ONCE, word], check=True)
        steps = (await sandbox.history())[-3:]
        assert [(await it.snapshot.files.read("/workspace/mapped"))[:3] for it in steps] == words


#: One slow write that does not pass the page cache: each page of its source is read on its own.
_WRITE_DIRECTLY = """
import mmap, os
source = os.open("source", os.O_RDONLY)
os.posix_fadvise(source, 0, 0, os.POSIX_FADV_DONTNEED)
pages = mmap.mmap(source, 0, prot=mmap.PROT_READ)
pages.madvise(mmap.MADV_RANDOM)
os.pwrite(os.open("database", os.O_WRONLY | os.O_DIRECT), pages, 0)
"""


async def test_a_direct_write_that_began_before_a_snapshot_is_in_the_next_one(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster, cluster.prism.create() as sandbox:
        fill = "head -c 64M /dev/zero > database; yes | head -c 64M > source; touch -d @0 database"
        await sandbox.exec(f"{fill}; sync", check=True)
        await sandbox.snapshot("before")
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(python(sandbox, _WRITE_DIRECTLY))
            await sandbox.exec("while [ $(stat -c %Y database) = 0 ]; do :; done", check=True)
            await sandbox.snapshot("during")
        async with await copy_of(cluster, sandbox, "after", "one") as copy:
            await copy.exec("cmp source database", check=True)


_POSTGRES = next(Path("/usr/lib/postgresql").glob("*/bin"), None)
#: Each transaction of pgbench adds the same amount to an account and to the history.
_BALANCE = (
    "select (select sum(abalance) from pgbench_accounts) = coalesce(sum(delta), 0), count(*)"
    " from pgbench_history"
)


@needs.Need("PostgreSQL", lambda: _POSTGRES, "apt-get install postgresql", is_optional=True)
@pytest.mark.timeout(120 + 30 * ROUNDS)
async def test_postgresql_under_load_recovers_in_each_copy(tmp_path: Path) -> None:
    async def sh(sandbox: AsyncSandbox, script: str) -> str:
        settings = f"export PATH={_POSTGRES}:$PATH PGDATA=db PGHOST=/tmp PGDATABASE=postgres"
        return (
            await sandbox.exec(f"set -e; {settings}; {script}", user="sandbox", check=True)
        ).stdout

    options = "-k /tmp -c max_wal_size=32MB -c min_wal_size=32MB -c shared_buffers=4MB"
    serve = f"rm -f db/postmaster.pid /tmp/.s.*; pg_ctl -s -w -l log -o '{options}' start"
    async with Cluster(tmp_path, agents=["one"]) as cluster, cluster.prism.create() as sandbox:
        await sh(sandbox, f"initdb --no-sync --data-checksums; {serve}; pgbench -iq")
        await sh(sandbox, "pgbench -c 4 -R 100 -T 9999 >/dev/null 2>&1 &")
        count = 0
        for number in range(ROUNDS):
            committed = int(await sh(sandbox, "psql -Atc 'select count(*) from pgbench_history'"))
            async with await copy_of(cluster, sandbox, f"copy-{number}", "one") as copy:
                is_balanced, _, rows = (
                    await sh(copy, f"{serve}; psql -Atc '{_BALANCE}'")
                ).partition("|")
                assert is_balanced == "t"
                assert (count := int(rows)) >= committed
        assert count
