"""The flags that `prismctl up` gives to its daemons."""

import pytest

from prism_cli.local.start import Ports, daemons


def test_control_nodes_get_the_delays_that_are_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PRISM_ARCHIVE_DELAY", "0")
    monkeypatch.delenv("PRISM_CLEANUP_DELAY", raising=False)
    words = [word for it in daemons(Ports(None), 1, 0, "off") for word in it.argv]
    assert [it for it in words if "-delay=" in it] == ["--archive-delay=0"] * 3
