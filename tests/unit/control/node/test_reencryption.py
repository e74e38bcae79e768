"""Stored secrets get a new key, and changes that happen meanwhile stay."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from prism_control.encoding.secret_cipher import SecretCipher, login_name
from prism_control.encoding.secret_keys import Keyring
from prism_control.node.reencryption import keep_encrypted
from prism_control.state import commands as c
from prism_control.state.secrets import TICKET_KEY, PutSecret, RegistryLogin, SecretRow
from tests.rigs.state_builders import Driver

OLD = b"o" * 32
NEW = b"n" * 32


@pytest.mark.parametrize("version", [1, 3])
async def test_all_texts_get_the_first_key_and_damaged_ones_hold_up_nothing(version: int) -> None:
    leader = Driver()
    leader.run(c.RaiseVersion(version))
    old = SecretCipher(Keyring([OLD]))
    login = RegistryLogin("ghcr.io", "me", "password")
    leader.run(
        PutSecret(SecretRow("A", old.encrypt("ANOTHER", "hunter2"))),
        PutSecret(SecretRow("B", old.encrypt("B", "hunter2")[:12])),
        PutSecret(SecretRow("PLAIN", "hunter2")),
        PutSecret(SecretRow("OLD", old.encrypt("OLD", "hunter3"))),
        PutSecret(SecretRow(TICKET_KEY, "key")),
        c.SetRegistryLogin(login),
    )
    updated_ms = [row.update_ms for row in leader.machine.secrets()]
    submit = AsyncMock(side_effect=lambda command, _size: leader.run_one(command))
    batcher = Mock(submit=submit, clock=Mock(now_ms=lambda: leader.now_ms + 60_000))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):  # ends it at its first pause
            await keep_encrypted(
                SecretCipher(Keyring([NEW, OLD])), Mock(machine=leader.machine), batcher
            )
    assert submit.await_count == (3 if version == 1 else 4)
    assert (leader.machine.secret(TICKET_KEY).value == "key") == (version == 1)
    new = SecretCipher(Keyring([NEW]))
    texts = [
        new.decrypt(row.name, row.value) for row in leader.machine.secrets() if row.name not in "AB"
    ]
    assert texts == ["key", "hunter3", "hunter2"]
    assert [row.update_ms for row in leader.machine.secrets()] == updated_ms
    (stored,) = leader.machine.registry_logins()
    assert new.decrypt(login_name(login), stored.password) == "password"
