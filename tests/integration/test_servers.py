"""Servers come back, and lost programs have names (docs/sandboxes/workspaces.md#servers)."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from prism_client import AsyncPrism, PrismError, SandboxRestoredError
from tests import needs
from tests.integration.recoveries import drain, has_recovered
from tests.integration.servers import LEAVE, fails_once
from tests.rigs.cluster import Cluster
from tests.rigs.preludes import short_lease
from tests.rigs.shared import Project

pytestmark = needs.sandboxes

SERVER = ["sh", "-c", "sleep 0.2; exec python3 -m http.server -b 127.0.0.1 8000"]
GET = ["bash", "-c", ": < /dev/tcp/127.0.0.1/8000"]


async def test_each_copy_has_its_server_and_names_the_lost_programs(
    prism: AsyncPrism, project: Project
) -> None:
    web = await prism.create(name="web", start_command=SERVER, ready_check=8000, history="1h")
    await web.exec(GET, check=True)
    await web.start_exec("sleep 700")
    step = (await web.exec(LEAVE)).step
    lost = ["sleep 700", "sleep 600"]
    steps = [*await prism.history(web.id)]
    assert [it.programs for it in steps] == [[], [], lost]
    copies = [*await web.fork(), await prism.create(snapshot=steps[step].snapshot)]
    copies.append(await prism.create(snapshot=await web.snapshot()))
    assert await web.restore(step) == lost
    for each in (web, *copies):
        await each.exec(GET, check=True)
        assert (await each.info()).lost_programs == lost
    assert "sleep 600" in project.run("sandbox info web")
    assert await web.restore(1) == []


async def test_a_recovery_has_its_server_and_names_the_lost_programs(
    tmp_path: Path, slack: int
) -> None:
    async def check() -> None:
        with pytest.raises(SandboxRestoredError) as restored:
            await web.exec(GET)
        assert restored.value.lost_programs == ["sleep 600"]
        await web.exec(GET, check=True)

    lease = short_lease(4 * slack)
    async with Cluster(tmp_path, prelude=lease, agents=["one", "two"]) as cluster:
        web = await cluster.prism.create(
            start_command=SERVER, ready_check=8000, stateless=True, on_node_loss="restore"
        )
        await web.start_exec("sleep 600")
        await drain(cluster, web, 1)
        await drain(cluster, web, 2)
        await check()
        await web.exec(LEAVE)
        await cluster.agents[(await web.info()).node].kill()
        await has_recovered(cluster, web, 3)
        await check()


async def test_a_broken_server_fails_one_command_with_its_origin(prism: AsyncPrism) -> None:
    typo = await prism.create(start_command=["false"], ready_check=1)
    assert (await fails_once(typo, "status 1")).origin == "caller"
    model = await prism.create()
    await model.exec("echo 'echo oops; exit 3' > server", check=True)
    (crashed,) = await model.fork(start_command=["sh", "server"], ready_check=1)
    assert (await fails_once(crashed, "status 3: 'oops'")).origin == "sandbox"
    (removed,) = await model.fork(start_command=["./removed"])
    assert (await fails_once(removed, "cannot run")).origin == "sandbox"
    (hung,) = await model.fork(start_command=["true"], ready_check="sleep 1d", ready_timeout=1)
    error = await fails_once(hung, "has not ended")
    assert error.origin == "sandbox" or error.cause == "NODE_OVERLOADED"


async def test_lists_of_programs_hide_values_and_keep_no_sandbox_alive(prism: AsyncPrism) -> None:
    env = {"TOKEN": "private-token"}
    await prism.secrets.create("LONG", "private" + "x" * 300)
    await prism.secrets.create("WORDS", "two private-words")
    own = {"OWN": "private-to-a-command"}
    leave = LEAVE.replace("sleep 600", "(exec -a sleep bash -c read {} <>pipe)")
    for secrets, arguments in ((["LONG", "WORDS"], "$WORDS é $LONG"), ([], "$TOKEN $OWN")):
        sandbox = await prism.create(history="1h", mark_port=7000, secrets=secrets, env=env)
        await sandbox.exec(f"mkfifo pipe; {leave.format(arguments)}", bash=True, env=own)
        (fork,) = await sandbox.fork()
        listed = str([(await sandbox.history())[1].programs, (await fork.info()).lost_programs])
        assert "***" in listed
        assert "private" not in listed
    await sandbox.exec("true", env={f"V{it}": f"too-many-{it}" for it in range(128)})
    assert "sleep" in (await sandbox.history())[-1].programs
    with contextlib.suppress(PrismError):  # it has ended
        sandbox = await prism.create(history="1h", mark_port=7000, idle_timeout=2)
        await sandbox.exec("while sleep 0.3; do curl -sd a 127.0.0.1:7000; done >/dev/null &")
        while (await sandbox.info()).state == "READY":  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def test_the_server_of_a_grader_loads_the_submitted_files_once(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one"]) as cluster:
        model = await cluster.prism.create()
        await model.files.write("code", "old")
        task = await model.snapshot()
        await model.files.write("code", "new")
        submission = await model.submission(task, ["/workspace"])
        create = cluster.prism.create_grader
        server = ["sh", "-c", "cat code >> loaded"]
        checked = await create(submission, start_command=server, ready_check="test -s loaded")
        unchecked = await create(submission, start_command=server)
        await cluster.agents["one"].kill()
        await cluster.agents["one"].start()
        for result in await asyncio.gather(*(checked.exec("cat loaded") for _ in range(3))):
            assert result.stdout == "new"
        await unchecked.files.write("code", "later")
        result = await unchecked.exec("until test -s loaded; do sleep 0.05; done; cat loaded")
        assert result.stdout == "later"
        broken = await create(submission, start_command=["false"], ready_check=1)
        assert (await fails_once(broken, "status 1")).origin == "sandbox"
