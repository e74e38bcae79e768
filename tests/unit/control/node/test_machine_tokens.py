"""When a control node says that the tokens of its machine work."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_control.node.machine_tokens import MachineTokens
from prism_control.state.tokens import TokenTable
from prism_daemon_base import tokens


async def test_a_follower_is_ready_only_when_its_own_copy_has_the_given_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on_leader = set[bytes]()
    on_follower = set[bytes]()

    async def store(_: MachineTokens, *digests: bytes) -> None:
        on_leader.update(digests)

    async def read_tokens() -> TokenTable:
        on_follower.update(on_leader)
        return TokenTable()

    monkeypatch.setattr(MachineTokens, "_store", store)
    monkeypatch.setattr(MachineTokens, "_link", Mock())
    api = Mock(is_wildcard=False, host="127.0.0.1")
    settings = Mock(data_dir=tmp_path, insecure=False, operator_token="given", api=api)
    made = MachineTokens(settings, Mock(api_address="127.0.0.1:8008"), read_tokens, list)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(made.run())
        await made.are_stored.wait()
        running.cancel()
    assert tokens.digest("given") in on_follower
