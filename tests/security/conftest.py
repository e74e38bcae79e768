"""Fixtures for attacks from inside a sandbox."""

from tests.rigs.agent.fixtures import control_plane, internet, internet_agent, runtime, sandbox

__all__ = ["control_plane", "internet", "internet_agent", "runtime", "sandbox"]
