"""A deep agent with a scripted model works in a sandbox."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from deepagents import create_deep_agent
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, ToolMessage

from prism_client.integrations.deepagents import PrismSandbox

PROGRAM = "print([n for n in range(2, 30) if all(n % d for d in range(2, n))])"
PRIMES = "[2, 3, 5, 7, 11, 13, 17, 19, 23, 29]"


class ScriptedModel(GenericFakeChatModel):
    """Gives prepared answers."""

    def bind_tools(self, tools: Any, **options: Any) -> "ScriptedModel":
        return self


def script() -> ScriptedModel:
    """Return a model that writes a program, runs it, and reads it again."""
    calls = [
        ("write_file", {"file_path": "/workspace/primes.py", "content": PROGRAM}),
        ("execute", {"command": "python3 primes.py; ls missing"}),
        ("read_file", {"file_path": "/workspace/primes.py"}),
    ]
    answers = [
        AIMessage("", tool_calls=[{"name": name, "args": arguments, "id": name}])
        for name, arguments in calls
    ]
    return ScriptedModel(messages=iter([*answers, AIMessage("Done.")]))


@pytest.fixture(scope="module")
def backend() -> Iterator[PrismSandbox]:
    with PrismSandbox() as backend:
        yield backend


def check(answer: dict[str, Any]) -> None:
    """Check that the tools did what the script says."""
    outputs = {
        message.name: message.text
        for message in answer["messages"]
        if isinstance(message, ToolMessage)
    }
    assert PRIMES in outputs["execute"]
    assert "No such file" in outputs["execute"]
    assert PROGRAM in outputs["read_file"]
    assert answer["messages"][-1].text == "Done."


def test_agent_writes_and_runs_a_program(backend: PrismSandbox) -> None:
    agent = create_deep_agent(model=script(), backend=backend)
    check(agent.invoke({"messages": [("user", "Print the primes below 30.")]}))


async def test_agent_works_with_asyncio(backend: PrismSandbox) -> None:
    agent = create_deep_agent(model=script(), backend=backend)
    check(await agent.ainvoke({"messages": [("user", "Print the primes below 30.")]}))


def test_bash_runs_the_command(backend: PrismSandbox) -> None:
    response = backend.execute("set -o pipefail; source /dev/null && [[ a ]] && echo $0 >&2")
    assert response.exit_code == 0
    assert response.output == "bash\n"


def test_a_command_that_takes_too_long_is_killed(backend: PrismSandbox) -> None:
    response = backend.execute("echo begun; sleep 1000", timeout=3)
    assert response.exit_code == 124
    assert response.output.startswith("begun\nThe command was killed")
    impatient = PrismSandbox(backend.sandbox, command_timeout="3s")
    assert impatient.execute("sleep 1000").exit_code == 124


async def test_a_cancelled_command_is_killed(backend: PrismSandbox) -> None:
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(backend.aexecute("sleep 4321"))
        while not (await backend.aexecute("pgrep -f '^sleep 4321'")).output:
            pass
        running.cancel()
    while (await backend.aexecute("pgrep -f '^sleep 4321'")).output:
        pass


def test_written_files_keep_their_permissions(backend: PrismSandbox) -> None:
    backend.execute("touch /tmp/program; chmod 755 /tmp/program")
    backend.write("/tmp/program", "#!/bin/sh\necho works")
    assert backend.execute("/tmp/program").output == "works\n"


def test_an_endless_file_is_an_error(backend: PrismSandbox) -> None:
    (response,) = backend.download_files(["/dev/zero"])
    assert response.content is None
    assert "larger than" in response.error
