"""The file in which a control node stores an operator token for clients on its machine.

The file is in the data directory, and only root and the user of `prismd` can read it. This user's
configuration directory has a symbolic link to the file, so the token is deleted together with the
data directory.
"""

import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from prism_contract.addresses import is_local
from prism_contract.tokens import split_token

FILE_NAME: Final = "operator.json"
#: The file of the Debian package's control node, which runs as its own user and creates no link.
_PACKAGE_FILE: Final = Path("/var/lib/prism") / FILE_NAME


class OperatorLogin(NamedTuple):
    """The content of the file.

    Attributes:
        token: The token.
        own: Addresses at which this machine reaches the API of its control node.
        members: The API addresses of all control nodes.
    """

    token: str
    own: list[str]
    members: list[str]

    def encode(self) -> bytes:
        """Return the text of the file."""
        return json.dumps(self._asdict(), indent=2).encode() + b"\n"


def config_directory() -> Path:
    """Return the directory of the user's settings, which need not exist."""
    home = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(home) / "prism"


def links_directory() -> Path:
    """Return the directory with a link for each control node of this user; it need not exist."""
    return config_directory() / "control-nodes"


def read(path: Path) -> OperatorLogin | None:
    """Return the content of a file; None if this user cannot read it."""
    try:
        return OperatorLogin(**json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError):
        return None


def find(
    addresses: Sequence[str], *, checks_fingerprint: bool
) -> tuple[OperatorLogin, list[str]] | None:
    """Return a local control node's login, and the addresses to which its token may be sent.

    Args:
        addresses: The addresses to which the client wants to connect.
        checks_fingerprint: Whether the client sends a token with a fingerprint only to servers of
            that certificate authority. If so, such a token can be tried at any address, which helps
            because a machine can have many names.
    """
    # Use 127.0.0.1, because another user could listen on the IPv6 address of localhost.
    wanted = [
        each.replace("localhost:", "127.0.0.1:", 1) if is_local(each) else each
        for each in addresses
    ]
    logins = list(_read_all())
    safe = [each for each in logins if checks_fingerprint and split_token(each.token)[1]]
    candidates = (
        *(each for each in logins if set(wanted).intersection(each.own)),
        *(each for each in logins if set(wanted).intersection(each.members)),
        *(() if any(map(is_local, wanted)) else safe),
    )
    if not candidates:
        return None
    login = candidates[0]
    return login, [each for each in wanted if login in safe or each in login.own + login.members]


def _read_all() -> Iterator[OperatorLogin]:
    try:
        links = sorted(links_directory().iterdir())
    except OSError:
        links = []
    return filter(None, map(read, (*links, _PACKAGE_FILE)))
