"""The tokens of this user, by the addresses of their clusters: ~/.config/prism/credentials.json.

A client uses a token only if the token was stored for one of its addresses. It then sends the token
to any control node of that list or cluster. Only the user can read the file.
"""

import json
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from prism_client.errors import ClientError
from prism_contract.operator_file import config_directory

#: In credentials.json, the key of a renewal is this prefix and the address. No address contains a
#: space, so the keys cannot collide.
_RENEWAL = "renewal "


class Renewal(NamedTuple):
    """How to get the next token after a login with an identity provider.

    Attributes:
        expire_s: When the token expires, in seconds since 1970.
        refresh_token: The refresh token from the identity provider.
        project: Project of the token; empty means the default project.
    """

    expire_s: int
    refresh_token: str
    project: str


def credentials_path() -> Path:
    """Return the path of the file with the tokens, which need not exist."""
    return config_directory() / "credentials.json"


def redirect_path() -> Path:
    """Return the path of the page with which `prismctl console` signs in; it need not exist."""
    return config_directory() / "console.html"


def find_token(addresses: Iterable[str]) -> str:
    """Return the stored token for the first address that has one; empty if there is none.

    Raises:
        ClientError: The file cannot be read.
    """
    credentials = _read()
    return next((credentials[each] for each in addresses if each in credentials), "")


def find_renewal(addresses: Iterable[str]) -> Renewal | None:
    """Return how to renew the stored token; None if it cannot be renewed.

    Raises:
        ClientError: The file cannot be read.
    """
    credentials = _read()
    text = next(
        (credentials[each] for each in (_RENEWAL + a for a in addresses) if each in credentials), ""
    )
    try:
        return Renewal(**json.loads(text)) if text else None
    except (ValueError, TypeError):
        return None


def find_addresses(renewal: Renewal) -> list[str]:
    """Return all addresses for which a renewal is stored.

    Raises:
        ClientError: The file cannot be read.
    """
    stored = (key.removeprefix(_RENEWAL) for key in _read() if key.startswith(_RENEWAL))
    return [address for address in stored if find_renewal([address]) == renewal]


def store_token(addresses: Iterable[str], token: str, renewal: Renewal | None = None) -> None:
    """Store a token for the addresses of a cluster.

    An empty token removes their tokens, also from all other addresses that have the same token.

    Args:
        addresses: The addresses.
        token: The token.
        renewal: How to renew it.

    Raises:
        ClientError: The file cannot be read or written.
    """
    path = credentials_path()
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with _locked(path.parent):
            credentials = _read()
            if not token:
                removed = {credentials.get(address) for address in addresses}
                addresses = [key for key, stored in credentials.items() if stored in removed]
            for address in addresses:
                credentials.pop(address, None)
                credentials.pop(_RENEWAL + address, None)
                if token:
                    credentials[address] = token
                if renewal is not None:
                    credentials[_RENEWAL + address] = json.dumps(renewal._asdict())
            _write(path, credentials)
    except OSError as error:
        raise ClientError(f"{path}: {error.strerror}") from None


def _read() -> dict[str, str]:
    path = credentials_path()
    try:
        credentials = json.loads(path.read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except OSError as error:
        raise ClientError(f"{path}: {error.strerror}") from None
    except ValueError:
        credentials = None
    if not isinstance(credentials, dict) or not all(
        isinstance(each, str) for each in credentials.values()
    ):
        raise ClientError(f"{path}: is damaged; delete it, and run `prismctl login` again")
    return credentials


def _write(path: Path, credentials: dict[str, str]) -> None:
    if not credentials:
        path.unlink(missing_ok=True)
        return
    temporary = path.with_suffix(".new")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "w", encoding="utf-8") as file:
        json.dump(credentials, file, indent=2)
        file.write("\n")
    os.replace(temporary, path)


@contextmanager
def renewal_lock(wait: bool) -> Iterator[bool]:
    """Lock the renewal across the user's processes, and yield whether this one got the lock.

    Many providers accept a refresh token only once. If it is used again, they end the login
    session.

    Args:
        wait: Wait until the other process is done.
    """
    if sys.platform == "win32":
        yield True
        return
    import fcntl

    try:
        descriptor = os.open(config_directory() / "renewal.lock", os.O_RDWR | os.O_CREAT, 0o600)
    except OSError:
        # This process could not store the next token either.
        yield False
        return
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
            has_lock = True
        except BlockingIOError:
            has_lock = False
        yield has_lock
    finally:
        os.close(descriptor)


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Keep other processes of the user from changing the file at the same time."""
    if sys.platform == "win32":
        yield
        return
    import fcntl

    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
