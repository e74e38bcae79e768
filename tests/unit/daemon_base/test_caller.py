"""The identity of a caller, on its way from a control node to an agent."""

import contextvars

import pytest

from prism_daemon_base import caller


@pytest.mark.parametrize("name", ["ci", "jörg@example.org", "李" * 100, "100%41", "a\tb", ""])
def test_each_name_reaches_the_agent_in_metadata_that_grpc_accepts(name: str) -> None:
    def forward() -> str:
        caller.identity.set(caller.Caller(name))
        pairs = caller.agent_metadata()
        assert all(" " <= character <= "~" for _, value in pairs for character in value)
        caller.metadata.set(pairs)
        return caller.forwarded_name()

    assert contextvars.Context().run(forward) == name
