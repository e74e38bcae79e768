"""Logs survive damage and full disks (docs/adr/0200), with another node and with a store."""

import contextlib
from dataclasses import dataclass
from pathlib import Path

import pytest

from prism_agent.data.logs.replica import LocalReplica, StoredReplica, count_segments
from prism_agent.data.logs.segment import FIRST_PACK, footer_bytes
from prism_agent.linux.mounts import mount_tmpfs, unmount
from prism_client import AsyncSandbox, IncompleteListError, PrismError
from prism_contract.limits import MIB
from tests import needs
from tests.integration.recoveries import HistoryLab, held, recovered
from tests.integration.replication import replicated
from tests.rigs.fakes.object_store import ObjectStore
from tests.rigs.waiting import time_until, wait_for

pytestmark = needs.sandboxes


LARGE = "head -c 1M /dev/urandom > large"


@dataclass
class Episode:
    """A sandbox with six steps. The first one has a pack."""

    sandbox: AsyncSandbox
    owner: str
    own: LocalReplica
    other: LocalReplica | StoredReplica
    store: ObjectStore | None

    def remove_from_other(self, number: int) -> None:
        if isinstance(self.other, LocalReplica):
            (self.other.directory / str(number)).unlink()
        elif self.store:
            self.store.bucket().remove(f"{self.own.directory.name}/{number}")


async def record(lab: HistoryLab, store: ObjectStore | None) -> Episode:
    sandbox, owner = await lab.episode(0)
    for number in range(1, 7):
        await sandbox.exec(f"echo {number} >> a; test -e large || {LARGE}", check=True)
    (folder,) = lab.switch(owner, "steps").glob("log-*")
    peer = LocalReplica(lab.switch(lab.other(owner), "steps") / folder.name)
    other = StoredReplica(store.bucket(), folder.name) if store else peer
    return Episode(sandbox, owner, LocalReplica(folder), other, store)


def flip_a_bit(replica: LocalReplica | StoredReplica, number: int) -> bytes:
    """Return the good file."""
    data = replica.read_file(number)
    replica.write(number, data[:20] + bytes([data[20] ^ 1]) + data[21:])
    return data


async def test_a_missing_segment_never_takes_an_answered_step_back(
    tmp_path: Path, store: ObjectStore | None, slack: int
) -> None:
    async with HistoryLab(tmp_path, store, 4 * slack) as lab:
        it = await record(lab, store)

        def has_empty_end() -> bool:
            last = it.other.read_file(count_segments(it.other.sizes()) - 1)
            return footer_bytes(last) == len(last)

        wait_for("an empty segment follows the answer", has_empty_end)
        await lab.agents[it.owner].kill()
        count = count_segments(it.other.sizes())
        it.remove_from_other(count - 3)
        wait_for("it says why", lambda: f"lost segment {count - 3}" in lab.row(it.sandbox).message)
        with pytest.raises(PrismError, match="damaged"):
            await it.sandbox.history()
        it.remove_from_other(count - 1)
        it.other.write(count - 3, it.own.read_file(count - 3))
        assert await recovered(it.sandbox) == "123456"


async def test_each_replica_is_repaired_from_the_other_one(
    tmp_path: Path, store: ObjectStore | None, slack: int
) -> None:
    async with HistoryLab(tmp_path, store, 20 * slack) as lab:
        it = await record(lab, store)
        it.remove_from_other(1)
        it.remove_from_other(FIRST_PACK)

        async def can_write() -> bool:
            with contextlib.suppress(PrismError):
                await it.sandbox.exec("echo >> b")
                return True
            return False

        async def is_repaired() -> bool:
            return await can_write() and {1, FIRST_PACK} <= it.other.sizes().keys()

        await time_until("an answer leads to the repair", is_repaired, 10 * slack)

        # The writer cannot even open its log.
        await lab.agents[it.owner].kill()
        for number in (2, count_segments(it.other.sizes()) - 1):
            (it.own.directory / str(number)).unlink()
        await lab.agents[it.owner].start()
        await time_until("the log is restored", can_write, 20 * slack)
        numbers = [step.number for step in await it.sandbox.history()]
        assert numbers == [*range(len(numbers))]

        pack = flip_a_bit(it.own, FIRST_PACK)
        segment = flip_a_bit(it.other, 3)
        lab.run(f"node drain {it.owner if store else lab.other(it.owner)} --wait")
        assert it.own.read_file(FIRST_PACK) == pack
        assert it.other.read_file(3) == segment


async def test_small_steps_pass_a_large_one_and_the_loss_of_its_only_copy_blocks_nothing(
    tmp_path: Path, store: ObjectStore | None, slack: int
) -> None:
    async with HistoryLab(tmp_path, store, 5 * slack) as lab:
        sandbox, owner = await lab.episode(1)
        (neighbour,) = await sandbox.fork(1)
        assert (await neighbour.info()).node == owner
        (slow := lab.switch(owner, "no-packs")).touch()
        large = await held(sandbox.exec(f"{LARGE}; sha1sum large"))
        await sandbox.history()
        await neighbour.exec("echo 2 >> a")
        lag = (await lab.prism.histories.get(sandbox.id)).protection_lag
        assert lag is not None
        assert lag.steps == 1

        (folder,) = lab.switch(owner, "steps").glob("log-*")
        flip_a_bit(LocalReplica(folder), FIRST_PACK)
        slow.unlink()
        expected = (await large).stdout
        await sandbox.exec("true")
        await lab.lose(owner)
        assert await recovered(sandbox) == "1"
        assert (await sandbox.exec("sha1sum large")).stdout == expected


async def test_a_sandbox_that_keeps_rewriting_a_file_gets_steps_again(
    tmp_path: Path, store: ObjectStore | None, slack: int
) -> None:
    (disk := tmp_path / "one/steps").mkdir(parents=True)
    mount_tmpfs(disk, 24 * MIB, 0)
    (disk / "other").write_bytes(bytes(12 * MIB))
    try:
        async with HistoryLab(tmp_path, store, 20 * slack) as lab:
            lab.control.call("CordonNode", node="two")
            sandbox = await lab.prism.create(history="1h")
            lab.run("node uncordon two")

            async def has_files() -> bool:
                await sandbox.exec("true")
                with contextlib.suppress(IncompleteListError):  # no room even for a gap
                    return not (await sandbox.history())[-1].gap
                return False

            await sandbox.exec("head -c 4M /dev/urandom > large")
            first = await sandbox.files.read_bytes("large")
            for number in range(3):
                await sandbox.exec("head -c 4M /dev/urandom > large")
                if number == 2 and not store:
                    assert not await has_files()
                    (disk / "other").unlink()
                if number == 2 or store:
                    await time_until("steps have files", has_files, 20 * slack)
                    await replicated(lab.prism, sandbox)
            assert any(disk.glob("*/*.freed")) == bool(store)
            await sandbox.restore(1)
            assert await sandbox.files.read_bytes("large") == first
    finally:
        unmount(disk)
