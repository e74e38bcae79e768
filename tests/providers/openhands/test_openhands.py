"""An agent of OpenHands works in a `DockerWorkspace` through `prismctl docker`."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from docker_engine import BASE, docker, start_engine

# Otherwise the import downloads a list of prices.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

from openhands.sdk import LLM, Agent, Conversation, Tool
from openhands.sdk.conversation import get_agent_final_response
from openhands.tools.terminal import TerminalTool
from openhands.workspace import DockerWorkspace

pytestmark = pytest.mark.timeout(900)  # the first test installs Debian
IMAGE = "agent-server:1"
#: As OpenHands' own image, it runs the server under tini, and not as root.
DOCKERFILE = f"""FROM {BASE}
RUN useradd -m -u 10001 openhands && install -d -o openhands /workspace /server
USER openhands
WORKDIR /server
ENV LITELLM_LOCAL_MODEL_COST_MAP=True OH_ENABLE_VSCODE=false OH_PRELOAD_TOOLS=false
ENTRYPOINT ["tini", "--", "python3", "-m", "openhands.agent_server"]
"""


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A network on which the scripted model has the name `model`."""
    with start_engine(tmp_path_factory.mktemp("engine")):
        context = tmp_path_factory.mktemp("context")
        (context / "Dockerfile").write_text(DOCKERFILE)
        docker("build", "-t", IMAGE, context)
        docker("network", "create", "agents")
        script = Path(__file__).with_name("scripted_model.py").read_text()
        docker("run", "-d", "--name=model", "--network=agents", BASE, "python3", "-c", script)
        yield "agents"


def test_an_agent_changes_a_directory_of_this_machine(network: str, tmp_path: Path) -> None:
    (tmp_path / "number").write_text("2121")
    os.chown(tmp_path, 10001, 10001)
    model = LLM(model="openai/scripted", base_url="http://model:8080/v1", api_key="none")
    agent = Agent(llm=model, tools=[Tool(name=TerminalTool.name)])
    with DockerWorkspace(
        server_image=IMAGE,
        network=network,
        volumes=[f"{tmp_path}:/workspace"],
        health_check_timeout=400,
    ) as workspace:
        assert workspace.execute_command("id -un").stdout.strip() == "openhands"
        workspace.pause()
        workspace.resume()
        conversation = Conversation(agent=agent, workspace=workspace)
        try:
            conversation.send_message("Double the number.")
            conversation.run()
            assert "4242" in get_agent_final_response(conversation.state.events)
        finally:
            conversation.close()
    assert (tmp_path / "doubled").read_text() == "4242\n"
    assert docker("ps", "--format={{.Names}}") == "model"
