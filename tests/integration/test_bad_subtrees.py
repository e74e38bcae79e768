"""What a sandbox does in one directory does not affect the others (docs/adr/0235)."""

from pathlib import Path

import pytest

from prism_client import PrismError, SubmissionError
from prism_contract.limits import MIB
from tests import needs
from tests.integration.filled_sandboxes import mounted, output_in, run, stored_bytes
from tests.integration.odd_files import LONG_PATHS, nested, python
from tests.rigs.cluster import Cluster

pytestmark = needs.sandboxes

#: These names of one long symbolic link weigh as much as a million files, and are made faster.
_FLOOD = python(
    'os.symlink("x" * 4000, "s")\n'
    'for n in range(30000): os.link("s", str(n), follow_symlinks=False)'
)


@pytest.mark.parametrize("script", [nested(2100, 1), nested(2000, 255)], ids=["deep", "long"])
async def test_deep_directories_cost_only_themselves(tmp_path: Path, script: str) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        sandbox = await cluster.prism.create(history="1h")
        await run(sandbox, f"echo 1 > a; cd /tmp; {script}")
        await run(sandbox, "echo 2 > b")
        steps = await sandbox.history()
        assert ["too deeply" in it.gap for it in steps] == [False, True, True]
        assert (await cluster.prism.histories.get(sandbox.id)).gaps == 2
        assert list(steps[2].changed_paths) == ["/workspace/b"]
        assert (await sandbox.diff(path="/workspace")).added == ["/workspace/a", "/workspace/b"]
        assert await steps[2].snapshot.files.read("/workspace/b") == "2\n"
        with pytest.raises(PrismError, match="lacks some directories"):
            await sandbox.restore(2)
        for needs_all in (sandbox.snapshot, sandbox.diff):
            with pytest.raises(PrismError) as refused:
                await needs_all()
            assert refused.value.origin == "sandbox"
        await run(sandbox, "rm -r /tmp/d*")
        assert await output_in(cluster, await sandbox.snapshot(), "cat a; ls /tmp") == "1\n"


async def test_too_many_files_cost_only_their_directory(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        first = await cluster.prism.create()
        await run(first, "mkdir /tmp/many; echo old > /tmp/many/old")
        task = await first.snapshot()
        sandbox = await cluster.prism.create(snapshot=task, history="1h")
        await run(sandbox, "rm /tmp/many/old")
        await sandbox.snapshot()  # its only layer lacks the data of that file
        await run(sandbox, f"echo 1 | tee a /tmp/z; cd /tmp/many; {_FLOOD}")
        step = (await sandbox.history())[-1]
        assert "too large" in step.gap
        assert list(step.changed_paths) == ["/tmp/z", "/workspace/a"]
        assert "+1" in await (await sandbox.diff(path="/workspace")).patch()
        submission = await sandbox.submission(task, ["/workspace"])
        assert list(submission.files) == ["/workspace/a"]
        assert submission.ignored == ["/tmp/z"]
        assert submission.is_truncated
        for call in (sandbox.diff, step.diff, lambda: sandbox.submission(task, ["/tmp/many/1"])):
            with pytest.raises(PrismError, match=r"/tmp/many.*too many new files") as refused:
                await call()
            assert refused.value.origin == "sandbox"
        with pytest.raises(PrismError, match="lacks some directories"):
            await output_in(cluster, step.snapshot, "true")
        await run(sandbox, "find /tmp/many -name '[0-9]*' -delete")
        assert await output_in(cluster, await sandbox.snapshot(), "ls /tmp/many") == "s\n"
        assert (await sandbox.diff()).removed == ["/tmp/many/old"]


async def test_a_flood_of_paths_hides_no_other_change(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        sandbox = await cluster.prism.create()
        task = await sandbox.snapshot()
        await run(sandbox, f"touch /usr/cheat; cd /tmp; mkdir z; touch z/a; {LONG_PATHS}")
        submission = await sandbox.submission(task, ["/tmp/z"])
        assert list(submission.files) == ["/tmp/z/a"]
        assert submission.is_truncated
        assert "/usr/cheat" in submission.ignored


async def test_a_submission_does_not_store_what_it_ignores(tmp_path: Path) -> None:
    with mounted(tmp_path / "one/store", "-t", "tmpfs", "-o", "size=32m", "tmpfs"):
        async with Cluster(tmp_path, agents=["one"]) as cluster:
            sandbox = await cluster.prism.create()
            task = await sandbox.snapshot()
            await run(sandbox, "head -c 40M /dev/urandom > /tmp/big; yes | head -c 5M > a; ln a /b")
            submission = await sandbox.submission(task, ["/workspace"])
            assert submission.files["/workspace/a"].data.count(b"y\n") == 5 * MIB // 2
            assert submission.ignored == ["/b", "/tmp/big"]
            assert not submission.is_truncated
            with pytest.raises(SubmissionError):
                await sandbox.submission(task, ["/tmp"], limit="10Mi")


async def test_data_that_a_diff_has_not_stored_is_compared_and_saved_later(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        sandbox = await cluster.prism.create()
        check = "cksum /usr/d/*"
        fill = "for f in a b c; do head -c 8M /dev/urandom > $f; done"
        await run(sandbox, f"ln -s /usr/d link; mkdir /usr/d; cd /usr/d; {fill}")
        first = await sandbox.snapshot()
        before_bytes = stored_bytes(cluster.agents["one"])
        await run(sandbox, "cd /usr/d; touch *; echo changed | dd of=b bs=1M seek=7 conv=notrunc")
        assert (await sandbox.diff(first)).changed == ["/usr/d/b"]
        await (await sandbox.diff(first, path="link/b")).save(archive := tmp_path / "b.tar")
        assert archive.read_bytes().count(b"changed\n") == 1
        second = await sandbox.snapshot()
        assert stored_bytes(cluster.agents["one"]) < before_bytes + MIB
        assert await output_in(cluster, second, check) == await run(sandbox, check)
