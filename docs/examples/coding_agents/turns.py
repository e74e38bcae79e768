"""Claude Code gets a step for each turn, and goes on from the last one if its node is lost."""

from prism_client import Sandbox

api = {"model": "https://api.anthropic.com", "secrets": ["ANTHROPIC_API_KEY"]}
with Sandbox.create("coding-agents", on_node_loss="restore", **api) as sandbox:
    print(sandbox.run_agent(["claude", "-p"], "Write calc.js").stdout)
