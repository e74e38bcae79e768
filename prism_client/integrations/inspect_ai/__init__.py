"""Prism as a sandbox for Inspect, the framework for evaluations of the UK AI Security Institute.

With the SDK's extra `inspect-ai`, Inspect finds this package by itself:

    from inspect_ai import Task, eval
    from inspect_ai.dataset import Sample
    from inspect_ai.scorer import includes
    from inspect_ai.solver import generate, use_tools
    from inspect_ai.tool import bash

    task = Task(
        dataset=[Sample(input="Which Linux distribution is this?", target="Debian")],
        solver=[use_tools(bash(timeout=60)), generate()],
        scorer=includes(),
        sandbox="prism",
    )
    eval(task, model="openai/gpt-5")
"""

from prism_client.integrations.inspect_ai.environment import PrismSandboxEnvironment

__all__ = ["PrismSandboxEnvironment"]
