"""Sandboxes for the OpenAI Agents SDK. They need the SDK's extra `openai-agents`.

Example:
    import asyncio

    from agents import RunConfig, Runner
    from agents.sandbox import SandboxAgent, SandboxRunConfig
    from prism_client.integrations.openai_agents import (
        PrismSandboxClient,
        PrismSandboxClientOptions,
    )

    agent = SandboxAgent(name="Engineer", instructions="Use the shell to answer.")
    run_config = RunConfig(
        sandbox=SandboxRunConfig(
            client=PrismSandboxClient(),
            options=PrismSandboxClientOptions(image="python:3.12-slim"),
        )
    )
    result = asyncio.run(Runner.run(agent, "Which Python is this?", run_config=run_config))
    print(result.final_output)
"""

from prism_client.integrations.openai_agents.client import PrismSandboxClient
from prism_client.integrations.openai_agents.session import PrismSandboxSession
from prism_client.integrations.openai_agents.state import (
    PrismSandboxClientOptions,
    PrismSandboxSessionState,
)

__all__ = [
    "PrismSandboxClient",
    "PrismSandboxClientOptions",
    "PrismSandboxSession",
    "PrismSandboxSessionState",
]
