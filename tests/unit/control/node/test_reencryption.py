"""Stored secrets get a new key, and changes that happen meanwhile stay."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from prism_control.encoding.secret_cipher import SecretCipher, login_name
from prism_control.node import reencryption
from prism_control.state import commands as c
from prism_control.state.model import RegistryLogin
from prism_control.state.secrets import TICKET_KEY, PutSecret, SecretRow
from tests.unit.control.state.builders import Driver

OLD, NEW = b"o" * 32, b"n" * 32


class Leader:
    """A leader that commits at once. Its clock is a minute ahead of the first commands."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.clock = SimpleNamespace(now_ms=lambda: self.driver.now_ms + 60_000)
        self.submitted: list[c.Command] = []

    @property
    def machine(self) -> Any:
        return self.driver.machine

    async def submit(self, command: c.Command, size: int) -> object:
        self.submitted.append(command)
        return self.driver.run_one(command)

    @asynccontextmanager
    async def running(self, cipher: SecretCipher) -> AsyncIterator[None]:
        either: Any = self
        task = asyncio.get_running_loop().create_task(
            reencryption.keep_encrypted(cipher, either, either)
        )
        yield
        task.cancel()


@pytest.fixture(autouse=True)
def _short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reencryption, "_INTERVAL_S", 0.001)


async def until(condition: Any) -> None:
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


async def test_all_texts_get_the_first_key_and_damaged_ones_hold_up_nothing() -> None:
    leader, old = Leader(), SecretCipher([OLD])
    login = RegistryLogin("ghcr.io", "me", "password")
    leader.driver.run(
        PutSecret(SecretRow("A", old.encrypt("ANOTHER", "hunter2"))),
        PutSecret(SecretRow("B", old.encrypt("B", "hunter2")[:12])),
        PutSecret(SecretRow("PLAIN", "hunter2")),
        PutSecret(SecretRow("OLD", old.encrypt("OLD", "hunter3"))),
        PutSecret(SecretRow(TICKET_KEY, "key")),
        c.SetRegistryLogin(login),
    )
    updated_ms = [row.update_ms for row in leader.machine.secrets()]
    cipher = SecretCipher([NEW, OLD])
    async with leader.running(cipher):
        await until(lambda: len(leader.submitted) == 3)
        await asyncio.sleep(0.01)
    assert len(leader.submitted) == 3
    new = SecretCipher([NEW])
    texts = [
        new.decrypt(row.name, row.value) for row in leader.machine.secrets() if row.name not in "AB"
    ]
    assert texts == ["key", "hunter3", "hunter2"]
    assert [row.update_ms for row in leader.machine.secrets()] == updated_ms
    (stored,) = leader.machine.registry_logins()
    assert new.decrypt(login_name(login), stored.password) == "password"


async def test_a_secret_without_its_key_is_counted_until_it_is_stored_again() -> None:
    leader, cipher = Leader(), SecretCipher([NEW])
    leader.driver.run(PutSecret(SecretRow("KEY", SecretCipher([OLD]).encrypt("KEY", "hunter2"))))
    async with leader.running(cipher):
        await until(lambda: cipher.unreadable == 1)
        (missing,) = SecretCipher([OLD]).key_ids
        assert f"lacks the key {missing}, so nobody can use 1 secret" in cipher.explain_unreadable()
        again = SecretRow("KEY", cipher.encrypt("KEY", "hunter2"))
        leader.driver.run(PutSecret(again, replace=True), after_ms=5)
        await until(lambda: cipher.unreadable == 0)
        assert cipher.explain_unreadable() == ""
    assert leader.submitted == []
