"""The files with the keys for secrets: that of `--secrets-key`, and the cluster's own.

No key is in the replicated state, because backups would contain it. The cluster's own key travels
ahead of the messages of each Raft stream, so a member that has an encrypted value also has its key.
The leader encrypts only with a key that all members have: otherwise the next leader could lose the
secrets. A key management service would be one more thing without which no control node starts.
"""

import base64
import os
import stat
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from prism_contract.errors import StartupError, WrongStateError
from prism_contract.text_files import TextFileError, read_stream
from prism_daemon_base.files import sync_directory, write_atomically

#: Keys have 256 bits. A key of another size prevents the start.
_KEY_BYTES: Final = 32
#: The maximum number of keys in one file. Two keys are enough for a key rotation.
_KEYS_MAX: Final = 16
#: A larger file with keys is refused.
_FILE_BYTES_MAX: Final = 4096


def read_keys(path: Path, flag: str = "--secrets-key") -> tuple[bytes, ...]:
    """Return the keys in a file: one on each line, in Base64.

    Args:
        path: The file.
        flag: The flag that has led to the file, for errors.

    Raises:
        StartupError: The file cannot be read, has an invalid line, or all users can read it.
    """
    try:
        with path.open("rb") as file:
            is_public = os.fstat(file.fileno()).st_mode & stat.S_IROTH
            text = read_stream(file, str(path), bytes_max=_FILE_BYTES_MAX)
    except TextFileError as error:
        raise StartupError(f"{flag}: {error}") from None
    except OSError as error:
        raise StartupError(
            f"{flag}: {path}: {error.strerror}: copy the file of another control node, or "
            f"create the first one with: (umask 077; openssl rand -base64 32 >{path})"
        ) from None
    if is_public:
        raise StartupError(f"{flag}: all users can read {path}: run chmod 600 {path}")
    keys = []
    for number, line in enumerate(text.split(), start=1):
        try:
            keys.append(base64.b64decode(line, validate=True))
        except ValueError:
            keys.append(b"")
        if len(keys[-1]) != _KEY_BYTES:
            raise StartupError(
                f"{flag}: {path}: key {number} does not have {_KEY_BYTES} bytes in Base64, "
                "as `openssl rand -base64 32` prints them"
            )
    if not 1 <= len(keys) <= _KEYS_MAX:
        raise StartupError(f"{flag}: {path} has {len(keys)} keys: use 1 to {_KEYS_MAX}")
    return tuple(keys)


class GeneratedKeys:
    """The keys that a cluster without `--secrets-key` has made for itself.

    There is normally one. A second one appears if a leader had not received the first.

    Args:
        data_dir: The data directory. The file is beside the key of the certificate authority.

    Attributes:
        keys: Sorted, so that all members prefer the same one. A new key is only in
            memory until `store`, which precedes each write of the Raft log.

    Raises:
        StartupError: The file exists, but cannot be used.
    """

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / "tls" / "secrets.key"
        found = read_keys(self._path, "--data-dir") if os.access(self._path, os.F_OK) else ()
        self.keys = self._stored = tuple(sorted(found))

    def first(self) -> bytes:
        """Return the key for new texts, and make it if there is none."""
        if not self.keys:
            self.add([os.urandom(_KEY_BYTES)])
        return self.keys[0]

    def add(self, keys: Iterable[bytes]) -> None:
        """Accept more keys.

        Raises:
            WrongStateError: The keys are invalid.
        """
        merged = tuple(sorted({*self.keys, *keys}))
        if len(merged) > _KEYS_MAX or any(len(key) != _KEY_BYTES for key in merged):
            raise missing_key(f"{self._path} can have {_KEYS_MAX} keys of {_KEY_BYTES} bytes")
        self.keys = merged

    def store(self) -> None:
        """Write the file if there are new keys. Blocking. Raises an OSError."""
        keys = self.keys
        if keys == self._stored:
            return
        self._path.parent.mkdir(mode=0o700, exist_ok=True)
        sync_directory(self._path.parent.parent)
        lines = b"".join(base64.b64encode(key) + b"\n" for key in keys)
        write_atomically(self._path, lines, durable=True)
        self._stored = keys


@dataclass(frozen=True, slots=True)
class Keyring:
    """All keys of a control node.

    Attributes:
        given: The keys of `--secrets-key`. Each has 32 bytes.
        generated: The cluster's own keys.
    """

    given: Sequence[bytes] = field(default=(), repr=False)
    generated: GeneratedKeys | None = None


def missing_key(message: str) -> WrongStateError:
    """Return the error for a value that cannot be encrypted or decrypted."""
    return WrongStateError(message, reason="SECRETS_KEY_MISSING")
