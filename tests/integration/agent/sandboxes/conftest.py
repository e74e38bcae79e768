"""The tests of each file in this folder share one agent."""

from tests.rigs.agent.shared_fixtures import agent, control_plane, delete_sandboxes, sandbox

__all__ = ["agent", "control_plane", "delete_sandboxes", "sandbox"]
