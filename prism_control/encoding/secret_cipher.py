"""Encrypts secrets and passwords before they enter the log, and decrypts them for agents.

The name and the project are authenticated too, so that nobody who can write to a disk can give one
secret the name of another. A replaced value stays in the log until snapshots have replaced that
part. Agents get values apart from their assignments, which they write to their journal.
"""

import base64
import hashlib
import os
from collections.abc import Callable, Collection, Iterable
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from prism_contract.errors import WrongStateError
from prism_control.encoding.secret_keys import Keyring, missing_key
from prism_control.raft.types import Member, MemberId
from prism_control.state.secrets import ENCRYPTED, TICKET_KEY, RegistryLogin, SecretRow

#: Size of the random nonce that is stored in front of each ciphertext.
_NONCE_BYTES: Final = 12
#: The length of a key's id, which is a prefix of the key's SHA-256 in hexadecimal.
_ID_LENGTH: Final = 8


class SecretCipher:
    """Encrypts with the first key that all control nodes have, and decrypts with any key.

    If no control node has `--secrets-key`, a generated key encrypts. The members need not agree on
    that key, because the transport sends it ahead of the log.

    Args:
        keys: The keys of this control node. Only tests omit them; values then stay plain.
    """

    def __init__(self, keys: Keyring | None = None) -> None:
        keys = keys or Keyring()
        self._ciphers = {_key_id(key): AESGCM(key) for key in keys.given}
        self._generated = keys.generated
        #: Returns whether all members store the generated keys that they receive.
        self.may_generate: Callable[[], bool] = lambda: False
        #: Returns the other members of the cluster.
        self.members: Callable[[], Iterable[Member]] = tuple
        #: The ids of the keys that other members have reported since this process has started.
        self._reported: dict[MemberId, frozenset[str]] = {}
        #: How many secrets and passwords in the state are known to be encrypted with a key that
        #: this member lacks. Only leaders count them.
        self.unreadable = 0
        #: The ids of these keys.
        self._missing_keys: tuple[str, ...] = ()

    @property
    def key_ids(self) -> tuple[str, ...]:
        """The ids of the keys of `--secrets-key`. They are safe to share with other members."""
        return tuple(self._ciphers)

    def record_keys(self, member_id: MemberId, key_ids: Collection[str]) -> None:
        """Record which keys another member has."""
        self._reported[member_id] = frozenset(key_ids)

    def generated_keys(self) -> tuple[bytes, ...]:
        """Return the keys that each member must have before it gets more of the log."""
        return self._generated.keys if self._generated is not None else ()

    def add_generated_keys(self, keys: Iterable[bytes]) -> None:
        """Accept the generated keys of another member. Raises like `GeneratedKeys.add`."""
        if self._generated is not None:
            self._generated.add(keys)

    def store_generated_keys(self) -> None:
        """Write new generated keys to the disk. Blocking. Raises an OSError."""
        if self._generated is not None:
            self._generated.store()

    def _cipher(self, key_id: str) -> AESGCM | None:
        generated = (AESGCM(key) for key in self.generated_keys() if _key_id(key) == key_id)
        return self._ciphers.get(key_id) or next(generated, None)

    # ── Encryption ───────────────────────────────────────────────────────────────────────────

    def is_ready(self) -> bool:
        """Return False while the cluster needs a key of its own, and may not make it yet."""
        return bool(self._ciphers) or self._generated is None or self.may_generate()

    def encrypt(self, name: str, text: str) -> str:
        """Return the ciphertext to store in the Raft log.

        Args:
            name: The name of the secret in the state, which includes the project. The result can be
                decrypted only with the same name.
            text: The plaintext.

        Raises:
            WrongStateError: The control nodes have different keys, or the cluster has none yet.
        """
        if not self.is_ready():
            raise missing_key(
                "the cluster has no key for secrets yet, because a control node is not upgraded or "
                "has never answered: see `prismctl control-node ls`, and finish the upgrade, or "
                "start or remove that control node"
            )
        key_id = self._find_key()
        cipher = self._cipher(key_id)
        if cipher is None:
            return text
        nonce = os.urandom(_NONCE_BYTES)
        data = nonce + cipher.encrypt(nonce, text.encode(), name.encode())
        return f"{ENCRYPTED}{key_id}{base64.b64encode(data).decode()}"

    def decrypt(self, name: str, value: str) -> str:
        """Return the plaintext of a stored value.

        Raises:
            WrongStateError: This control node does not have its key.
        """
        if not value.startswith(ENCRYPTED):
            return value
        key_id = value[1 : _ID_LENGTH + 1]
        cipher = self._cipher(key_id)
        if cipher is None:
            raise missing_key(
                f"this control node cannot decrypt it: it does not have the key {key_id}"
            )
        try:
            data = base64.b64decode(value[_ID_LENGTH + 1 :])
            nonce = data[:_NONCE_BYTES]
            encrypted = data[_NONCE_BYTES:]
            return cipher.decrypt(nonce, encrypted, name.encode()).decode()
        except (InvalidTag, ValueError):
            raise missing_key("its stored ciphertext is corrupt") from None

    def ticket_key(self, row: SecretRow | None) -> bytes:
        """Return the key that signs tickets; empty if there is none that this member can read."""
        try:
            return b"" if row is None else self.decrypt(TICKET_KEY, row.value).encode()
        except WrongStateError:
            return b""

    def can_decrypt(self, value: str) -> bool:
        """Whether this control node has the key of a value."""
        return not value.startswith(ENCRYPTED) or bool(self._cipher(value[1 : _ID_LENGTH + 1]))

    def record_unreadable(self, values: Collection[str]) -> None:
        """Record which values of the state this control node cannot decrypt."""
        self.unreadable = len(values)
        self._missing_keys = tuple(sorted({value[1 : _ID_LENGTH + 1] for value in values}))

    def explain_unreadable(self) -> str | None:
        """Return which key is missing, and for how many values; None if all can be decrypted."""
        if not self.unreadable:
            return None
        file = "the file of --secrets-key" if self._ciphers else "tls/secrets.key in --data-dir"
        return (
            f"the leader lacks the key {', '.join(self._missing_keys)}, so nobody can use "
            f"{self.unreadable} secrets and passwords of the cluster: add this key to {file}"
        )

    def needs_reencryption(self, value: str, key_id: str) -> bool:
        """Whether a value can be encrypted with this key, but is not."""
        return bool(
            key_id
            and value
            and not value.startswith(ENCRYPTED + key_id)
            and self.can_decrypt(value)
        )

    # ── Agreement of the control nodes ───────────────────────────────────────────────────────

    def _find_key(self) -> str:
        """Return the key for new texts; empty if there is none.

        A member that has been unreachable since this process started is assumed to have all keys.
        Otherwise nobody could store a secret while a control node is down.
        """
        reported = [self._reported.get(member.id) for member in self.members()]
        known = [keys for keys in reported if keys is not None]
        for key_id in self._ciphers:
            if all(key_id in keys for keys in known):
                return key_id
        if not self._ciphers and not any(known):
            return self._generated_key()
        raise missing_key(self.describe_key_mismatch() or "the control nodes have no common key")

    def _generated_key(self) -> str:
        """Return the id of the cluster's own key; empty while an old member could not use it."""
        if self._generated is None or not self.may_generate():
            return ""
        return _key_id(self._generated.first())

    def common_key(self) -> str:
        """Return the first key that all members are known to have; empty if there is none."""
        reported = [self._reported.get(member.id, frozenset()) for member in self.members()]
        if not self._ciphers and not any(reported):
            return self._generated_key()
        return next((key for key in self._ciphers if all(key in keys for keys in reported)), "")

    def describe_key_mismatch(self) -> str | None:
        """Return a message that names the members with different keys, or None."""
        others = [
            member.name
            for member in self.members()
            if self._reported.get(member.id, frozenset(self._ciphers)) != self._ciphers.keys()
        ]
        if not others:
            return None
        return (
            f"{', '.join(sorted(others))} and this control node have different keys for secrets: "
            "use the same --secrets-key and the same release on all control nodes"
        )


def _key_id(key: bytes) -> str:
    return hashlib.sha256(key).hexdigest()[:_ID_LENGTH]


def login_name(login: RegistryLogin) -> str:
    """Return the associated data for encrypting a password. It differs from any secret's name."""
    return f"{login.project}\0{login.registry}"
