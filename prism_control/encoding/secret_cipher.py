"""Encrypts secrets and passwords before they enter the log, and decrypts them for agents.

See docs/adr/0073.
"""

import base64
import binascii
import hashlib
import os
import stat
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from prism_contract.errors import StartupError, WrongStateError
from prism_control.raft.types import Member, MemberId
from prism_control.state.secrets import ENCRYPTED, RegistryLogin

#: Keys have 256 bits. A key of another size prevents the start.
_KEY_BYTES: Final = 32
#: The maximum number of keys in one file. Two keys are enough for a key rotation.
_KEYS_MAX: Final = 16
#: Only this much of the file with the keys is read.
_FILE_BYTES_MAX: Final = 4096
#: Size of the random nonce that is stored in front of each ciphertext.
_NONCE_BYTES: Final = 12
#: The length of a key's id, which is a prefix of the key's SHA-256 in hexadecimal.
_ID_LENGTH: Final = 8


def read_keys(path: Path) -> tuple[bytes, ...]:
    """Return the keys in a file: one on each line, in Base64.

    Raises:
        StartupError: The file cannot be read, has an invalid line, or all users can read it.
    """
    try:
        with path.open("rb") as file:
            is_public = os.fstat(file.fileno()).st_mode & stat.S_IROTH
            data = file.read(_FILE_BYTES_MAX)
    except OSError as error:
        raise StartupError(
            f"--secrets-key: {path}: {error.strerror}: copy the file of another control node, or "
            f"create the first one with: (umask 077; openssl rand -base64 32 >{path})"
        ) from None
    if is_public:
        raise StartupError(f"--secrets-key: all users can read {path}: run chmod 600 {path}")
    keys = []
    for number, line in enumerate(data.split(), start=1):
        try:
            keys.append(base64.b64decode(line, validate=True))
        except binascii.Error:
            keys.append(b"")
        if len(keys[-1]) != _KEY_BYTES:
            raise StartupError(
                f"--secrets-key: {path}: key {number} does not have {_KEY_BYTES} bytes in Base64, "
                "as `openssl rand -base64 32` prints them"
            )
    if not 1 <= len(keys) <= _KEYS_MAX:
        raise StartupError(f"--secrets-key: {path} has {len(keys)} keys: use 1 to {_KEYS_MAX}")
    return tuple(keys)


class SecretCipher:
    """Encrypts with the first key that all control nodes have, and decrypts with any key.

    Without keys, values are stored as plaintext.

    Args:
        keys: The keys of this control node. Each has 32 bytes.
    """

    def __init__(self, keys: Sequence[bytes] = ()) -> None:
        self._ciphers = {hashlib.sha256(key).hexdigest()[:_ID_LENGTH]: AESGCM(key) for key in keys}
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
        """The ids of the keys. They are safe to share with other members."""
        return tuple(self._ciphers)

    def record_keys(self, member_id: MemberId, key_ids: Collection[str]) -> None:
        """Record which keys another member has."""
        self._reported[member_id] = frozenset(key_ids)

    # ── Encryption ───────────────────────────────────────────────────────────────────────────

    def encrypt(self, name: str, text: str) -> str:
        """Return the ciphertext to store in the Raft log.

        Args:
            name: The name of the secret in the state, which includes the project. The result can be
                decrypted only with the same name.
            text: The plaintext.

        Raises:
            WrongStateError: The control nodes have different keys.
        """
        key_id = self._find_key()
        if not key_id:
            return text
        nonce = os.urandom(_NONCE_BYTES)
        data = nonce + self._ciphers[key_id].encrypt(nonce, text.encode(), name.encode())
        return f"{ENCRYPTED}{key_id}{base64.b64encode(data).decode()}"

    def decrypt(self, name: str, value: str) -> str:
        """Return the plaintext of a stored value.

        Raises:
            WrongStateError: This control node does not have its key.
        """
        if not value.startswith(ENCRYPTED):
            return value
        key_id = value[1 : _ID_LENGTH + 1]
        cipher = self._ciphers.get(key_id)
        if cipher is None:
            raise _error(
                "this control node cannot decrypt it: its --secrets-key does not have the key "
                f"{key_id}"
            )
        try:
            data = base64.b64decode(value[_ID_LENGTH + 1 :])
            nonce = data[:_NONCE_BYTES]
            encrypted = data[_NONCE_BYTES:]
            return cipher.decrypt(nonce, encrypted, name.encode()).decode()
        except (InvalidTag, ValueError):
            raise _error("its stored ciphertext is corrupt") from None

    def can_decrypt(self, value: str) -> bool:
        """Whether this control node has the key of a value."""
        return not value.startswith(ENCRYPTED) or value[1 : _ID_LENGTH + 1] in self._ciphers

    def record_unreadable(self, values: Collection[str]) -> None:
        """Record which values of the state this control node cannot decrypt."""
        self.unreadable = len(values)
        self._missing_keys = tuple(sorted({value[1 : _ID_LENGTH + 1] for value in values}))

    def explain_unreadable(self) -> str | None:
        """Return which key is missing, and for how many values; None if all can be decrypted."""
        if not self.unreadable:
            return None
        return (
            f"the --secrets-key of the leader lacks the key {', '.join(self._missing_keys)}, so "
            f"nobody can use {self.unreadable} secrets and passwords of the cluster: add this key "
            "to the file"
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
        """Return the key for new texts; empty if no control node has one.

        A member that has been unreachable since this process started is assumed to have all keys.
        Otherwise nobody could store a secret while a control node is down.
        """
        reported = [self._reported.get(member.id) for member in self.members()]
        known = [keys for keys in reported if keys is not None]
        for key_id in self._ciphers:
            if all(key_id in keys for keys in known):
                return key_id
        if not self._ciphers and not any(known):
            return ""
        raise _error(self.describe_key_mismatch() or "the control nodes have no common key")

    def common_key(self) -> str:
        """Return the first key that all members are known to have; empty if there is none."""
        reported = [self._reported.get(member.id, frozenset()) for member in self.members()]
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


def login_name(login: RegistryLogin) -> str:
    """Return the associated data for encrypting a password. It differs from any secret's name."""
    return f"{login.project}\0{login.registry}"


def _error(message: str) -> WrongStateError:
    return WrongStateError(message, reason="SECRETS_KEY_MISSING")
