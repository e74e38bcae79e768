"""Encoding of proposals, also between members of different releases."""

from __future__ import annotations

import msgspec
import pytest

from prism_control.state import commands as c
from tests.rigs.state_builders import Driver


@pytest.mark.parametrize(
    "data",
    [b"", b"\xc1", msgspec.msgpack.encode({"a": 1}), msgspec.msgpack.encode([5, [[99, "what"]]])],
)
def test_unknown_commands_and_other_data_are_refused(data):
    with pytest.raises(c.UnknownCommandError, match="cannot be read"):
        c.decode(data)


def test_member_stops_at_a_version_that_it_does_not_know():
    driver = Driver()
    driver.run(c.RaiseVersion(c.VERSION))
    with pytest.raises(c.UnknownCommandError, match=f"version {c.VERSION + 1}.*upgrade it"):
        driver.run(c.RaiseVersion(c.VERSION + 1))
    assert driver.machine.command_version == c.VERSION


def test_missing_trailing_fields_have_their_defaults_and_additional_ones_are_ignored():
    data = msgspec.msgpack.encode([5, [[4, "r", b"f", "s1"]]])
    assert c.decode(data).items == (c.StartSandbox("r", b"f", "s1"),)
    data = msgspec.msgpack.encode([5, [[4, "r", b"f", "s1", "", None, False, "a future field"]]])
    assert c.decode(data).items == (c.StartSandbox("r", b"f", "s1"),)
