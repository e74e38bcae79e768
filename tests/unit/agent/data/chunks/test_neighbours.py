"""The channels to other nodes."""

import weakref
from contextlib import closing

import pytest

from prism_agent.data.chunks.neighbours import Channels
from prism_contract.rpc import tls


def test_a_new_certificate_with_the_id_of_an_old_one_gets_a_new_channel(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    peer = "127.0.0.1:1", tls.PeerRole.AGENT, "one"
    with closing(Channels()) as channels:
        old = channels.get(*peer)
        assert channels.get(*peer) is old
        monkeypatch.setattr(tls, "channel_credentials", lambda _: None)
        monkeypatch.setattr(tls, "current_certificate", object)  # each can reuse the last one's id
        assert len({old, *(channels.get(*peer) for _ in range(5))}) == 6


def test_the_channels_of_an_old_certificate_are_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Channels()) as channels:
        old = weakref.ref(channels.get("127.0.0.1:1", tls.PeerRole.AGENT, "one"))
        monkeypatch.setattr(tls, "channel_credentials", lambda _: None)
        monkeypatch.setattr(tls, "current_certificate", object)
        channels.get("127.0.0.1:2", tls.PeerRole.AGENT, "two")
        assert old() is None
