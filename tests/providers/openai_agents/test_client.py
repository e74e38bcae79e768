"""Sessions that end and continue, and agents with a scripted model."""

import asyncio
import io
from pathlib import Path
from typing import Any, Literal

import pytest
from agents import RunConfig, Runner
from agents.sandbox import Manifest, SandboxAgent, SandboxRunConfig
from agents.sandbox.entries import Dir, File
from agents.sandbox.session import BaseSandboxClientOptions
from agents.sandbox.snapshot import LocalSnapshotSpec
from agents.sandbox.workspace_paths import SandboxPathGrant
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call
from openai.types.responses import ResponseCustomToolCall
from pydantic import ValidationError

from prism_client import AsyncPrism
from prism_client.integrations.openai_agents import PrismSandboxClient, PrismSandboxClientOptions
from prism_contract.errors import NodeUnreachableError
from tests.rigs.prismctl_up import LocalDaemons
from tests.rigs.waiting import until_result

MANIFEST = Manifest(
    entries={
        "a.txt": File(content=b"one\n"),
        "cache": Dir(children={"b": File(content=b"fresh")}, ephemeral=True),
    }
)


def shell(command: str, call_id: str = "shell") -> Any:
    return function_call("exec_command", {"cmd": command}, call_id=call_id)


def config(client: PrismSandboxClient, **options: Any) -> RunConfig:
    return RunConfig(tracing_disabled=True, sandbox=SandboxRunConfig(client=client, **options))


def outputs(result: Any) -> list[str]:
    return [str(item.output) for item in result.new_items if item.type == "tool_call_output_item"]


async def test_agent_uses_the_shell_and_changes_files(client: PrismSandboxClient) -> None:
    patch = "*** Begin Patch\n*** Update File: a.txt\n@@\n-one\n+two\n*** End Patch\n"
    model = ScriptedModel(
        [
            [shell("cat a.txt; hostname")],
            [
                ResponseCustomToolCall(
                    type="custom_tool_call", name="apply_patch", call_id="patch", input=patch
                )
            ],
            [shell("cat a.txt; exit 3", "again")],
            [assistant_message("done")],
        ]
    )
    agent = SandboxAgent(name="engineer", model=model, default_manifest=MANIFEST)
    result = await Runner.run(agent, "Change the file", run_config=config(client))
    first, patched, again = outputs(result)
    assert "one\n" in first
    assert patched == "Updated a.txt"
    assert again.endswith("exited with code 3\nOutput:\ntwo\n")
    model.assert_complete()


async def test_cancelled_run_leaves_no_sandbox(client: PrismSandboxClient) -> None:
    reached = asyncio.Event()

    async def hang(_call: Any) -> list[Any]:
        reached.set()
        await asyncio.Event().wait()
        return []

    model = ScriptedModel([[shell("sleep 1000 &")], ModelStep.respond(hang)])
    agent = SandboxAgent(name="a", model=model)
    run = asyncio.gather(Runner.run(agent, "Work", run_config=config(client)))
    await reached.wait()
    run.cancel()
    with pytest.raises(asyncio.CancelledError):
        await run
    # The fixture `prism` checks that the sandbox is gone.


async def test_new_sandbox_gets_the_files_of_the_snapshot(
    client: PrismSandboxClient, tmp_path: Path
) -> None:
    snapshot = LocalSnapshotSpec(base_path=tmp_path)
    session = await client.create(manifest=MANIFEST, snapshot=snapshot)
    async with session:
        await session.exec("chmod 750 a.txt; ln -s a.txt link; echo old > cache/b; rm -f gone")
    payload = client.serialize_session_state(session.state)

    resumed = await client.resume(client.deserialize_session_state(payload))
    assert resumed.state.sandbox_id != payload["sandbox_id"]
    async with resumed:
        result = await resumed.exec("stat -c %a a.txt; cat link cache/b")
        assert result.stdout == b"750\none\nfresh"


async def test_snapshot_can_have_hard_links_and_named_pipes(
    client: PrismSandboxClient, tmp_path: Path
) -> None:
    session = await client.create(manifest=MANIFEST, snapshot=LocalSnapshotSpec(base_path=tmp_path))
    async with session:
        await session.exec("ln a.txt link; mkfifo pipe")
    async with await client.resume(session.state) as resumed:
        assert (await resumed.exec("test -p pipe && cat a.txt link")).stdout == b"one\none\n"


async def test_start_after_a_pause_in_a_run_keeps_the_workspace(
    client: PrismSandboxClient, prism: AsyncPrism
) -> None:
    async with await client.create(manifest=MANIFEST) as session:
        await session.exec("echo changed > a.txt")
        await (await prism.connect(session.state.sandbox_id)).pause()
        assert not await session.running()
        await session.start()
        assert (await session.read(Path("a.txt"))).read() == b"changed\n"


@pytest.mark.parametrize("on_exit", ["stop", "pause"])
async def test_sandbox_can_stay(
    client: PrismSandboxClient, prism: AsyncPrism, on_exit: Literal["stop", "pause"]
) -> None:
    options = PrismSandboxClientOptions(on_exit=on_exit)
    session = await client.create(manifest=MANIFEST, options=options)
    sandbox = await prism.connect(session.state.sandbox_id)
    try:
        async with session:
            await session.write(Path("/workspace/a.txt"), io.BytesIO(b"changed"))
            await session.exec("sleep 4321 > /dev/null 2>&1 &")
        await client.delete(session)
        assert (await sandbox.info()).state == {"stop": "STOPPED", "pause": "PAUSED"}[on_exit]
        assert not await session.running()

        resumed = await client.resume(session.state)
        async with resumed:
            assert (await resumed.read(Path("a.txt"))).read() == b"changed"
            processes = (await resumed.exec("cat /proc/*/cmdline | tr '\\0' ' '")).stdout
            assert (b"sleep 4321" in processes) == (on_exit == "pause")
        async with resumed:  # a session can be started again
            assert (await resumed.read(Path("a.txt"))).read() == b"changed"
    finally:
        await sandbox.delete()


async def test_a_sandbox_whose_node_is_away_is_not_replaced(tmp_path: Path) -> None:
    with LocalDaemons(tmp_path / "run") as cluster:
        async with AsyncPrism(cluster.api) as prism:
            client = PrismSandboxClient(prism)
            options = PrismSandboxClientOptions(on_exit="pause")
            async with await client.create(manifest=MANIFEST, options=options) as session:
                await session.exec("echo changed > a.txt")
            sandbox = await prism.connect(session.state.sandbox_id)
            cluster.end("agent1")
            await until_result(sandbox.info, lambda it: it.state == "LOST")
            with pytest.raises(NodeUnreachableError, match="when the node is back"):
                await client.resume(session.state)

            cluster.up()
            await until_result(sandbox.info, lambda it: it.state == "PAUSED")
            async with await client.resume(session.state) as resumed:
                assert (await resumed.read(Path("a.txt"))).read() == b"changed\n"


async def test_directories_of_this_machine_are_refused(client: PrismSandboxClient) -> None:
    grant = SandboxPathGrant(path="/data", host_path="/srv/data")
    with pytest.raises(ValueError, match="LocalDir"):
        await client.create(manifest=Manifest(extra_path_grants=(grant,)))


def test_options() -> None:
    options = BaseSandboxClientOptions.parse({"type": "prism", "image": "debian:12", "cpu": 2})
    assert isinstance(options, PrismSandboxClientOptions)
    assert options.sandbox_options()["cpu"] == 2
    assert "image" not in options.sandbox_options()
    with pytest.raises(ValidationError, match="cpus"):
        PrismSandboxClientOptions(cpus=2)
