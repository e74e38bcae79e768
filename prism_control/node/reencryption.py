"""Encrypts stored secrets again when the control nodes have a new key, or the first one."""

import asyncio
import logging
from collections.abc import Iterator
from typing import Final, NamedTuple

from prism_contract.errors import PrismError, WrongStateError
from prism_control.batching.batcher import Batcher
from prism_control.driver.replica import Replica
from prism_control.encoding.secret_cipher import SecretCipher, login_name
from prism_control.state.machine import Machine
from prism_control.state.secrets import GENERATED_KEYS_VERSION, TICKET_KEY, ReencryptSecret

logger = logging.getLogger(__name__)

#: How often to compare the keys of the members.
_INTERVAL_S: Final = 2.0
#: Limits the length of a line in the log.
_LOGGED_NAMES_MAX: Final = 100
#: A secret that is younger than this is not encrypted again yet, because another change in the same
#: millisecond would be lost.
_AGE_MIN_MS: Final = 1000


class _Stored(NamedTuple):
    """A secret or a password in the state, with the fields of `ReencryptSecret`."""

    cipher_name: str
    name: str
    registry: str
    update_ms: int
    value: str


async def keep_encrypted(cipher: SecretCipher, replica: Replica, batcher: Batcher) -> None:
    """Encrypt all secrets and passwords with the first key that all members have.

    Runs on the leader until cancelled.
    """
    finished: tuple[str, int] | None = None
    while True:
        key_id = cipher.common_key()
        goal = key_id, replica.machine.command_version
        # An unreadable secret becomes readable when somebody stores it again.
        if goal != finished or cipher.unreadable:
            stored = list(_stored(replica.machine))
            unreadable = (each for each in stored if not cipher.can_decrypt(each.value))
            # Nobody has to store the key for tickets again: the next ticket makes a new one.
            _report_unreadable(cipher, [each for each in unreadable if each.name != TICKET_KEY])
            due = [each for each in stored if cipher.needs_reencryption(each.value, key_id)]
            finished = None if due else goal
            if count := await _reencrypt(cipher, due, batcher):
                logger.info("encrypted %d secrets and passwords with key %s", count, key_id)
        await asyncio.sleep(_INTERVAL_S)


def _report_unreadable(cipher: SecretCipher, unreadable: list[_Stored]) -> None:
    """Record which values cannot be decrypted, and log their names if the number has changed."""
    if len(unreadable) == cipher.unreadable:
        return
    cipher.record_unreadable([each.value for each in unreadable])
    if unreadable:
        names = ", ".join(map(_describe, unreadable[:_LOGGED_NAMES_MAX]))
        logger.error("%s: %s", cipher.explain_unreadable(), names)


def _describe(stored: _Stored) -> str:
    """Describe a stored value, such as `secret evals/API_KEY`, for the log."""
    if not stored.registry:
        return f"secret {stored.name}"
    return f"login for {stored.registry}" + (f" of project {stored.name}" if stored.name else "")


async def _reencrypt(cipher: SecretCipher, due: list[_Stored], batcher: Batcher) -> int:
    """Re-encrypt these values, and return how many were changed."""
    old = [each for each in due if batcher.clock.now_ms() - each.update_ms >= _AGE_MIN_MS]
    count = 0
    for each in old:
        try:
            text = cipher.decrypt(each.cipher_name, each.value)
            value = cipher.encrypt(each.cipher_name, text)
            command = ReencryptSecret(each.name, each.registry, each.update_ms, value)
            await batcher.submit(command, len(value))
            count += 1
        except WrongStateError as error:
            # A corrupt secret must not block the other secrets.
            logger.warning("%s is not encrypted again: %s", _describe(each), error)
        except PrismError as error:
            logger.warning("%s is not encrypted again yet: %s", _describe(each), error)
            break
    return count


def _stored(machine: Machine) -> Iterator[_Stored]:
    """Return all secrets and passwords. Release 0.1 can use only a plain key for tickets."""
    for secret in machine.secrets():
        if secret.name != TICKET_KEY or machine.command_version >= GENERATED_KEYS_VERSION:
            yield _Stored(secret.name, secret.name, "", secret.update_ms, secret.value)
    for logins in machine.logins_by_project().values():
        for login in logins:
            name = login_name(login)
            yield _Stored(name, login.project, login.registry, login.create_ms, login.password)
