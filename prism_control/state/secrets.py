"""The rows of secrets and of registry logins, and the commands that change secrets.

See `state.commands` before you change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

#: Name of the secret with which the control nodes sign tickets. No project has secrets with such a
#: name, so no client can see, use or change it.
TICKET_KEY: Final = "/tickets"
#: The prefix of each encrypted value. Values from clients cannot contain this character.
ENCRYPTED: Final = "\0"
#: The first command version with `PutSecret.keeps_hosts`, and with logins of the default project.
EXPLICIT_ACCESS_VERSION: Final = 3
#: Members with this command version store the generated keys for secrets that they receive, and
#: decrypt the key for tickets.
GENERATED_KEYS_VERSION: Final = 3


class SecretRow(Struct, frozen=True, array_like=True, gc=False):
    """A text that sandboxes get, and that no client can read back.

    Attributes:
        name: Unique among all secrets: NAME, or PROJECT/NAME outside the default project.
        value: Encrypted if it begins with `ENCRYPTED`. Empty after a restore from a backup, which
            has only encrypted values.
        update_ms: When the value was stored.
        hosts: The hosts that receive the secret: agents add it to the requests of sandboxes to
            these hosts. Empty: sandboxes get the value itself.
        header: Header for the hosts, with "{}" in place of the value; if empty, agents replace the
            placeholder.
    """

    name: str
    value: str
    update_ms: int = 0
    hosts: tuple[str, ...] = ()
    header: str = ""

    def __repr__(self) -> str:
        """Return a text without the value, so that the value is never logged."""
        return f"SecretRow({self.name!r})"


class PutSecret(Struct, frozen=True, array_like=True, gc=False, tag=25):
    """Stores a secret. Result: Applied, or Refused.

    Attributes:
        replace: Whether to replace an existing secret that differs.
        keeps_hosts: Whether the caller has named no hosts. The command is then refused if it would
            change them. Needs command version 3.
    """

    secret: SecretRow
    replace: bool = False
    keeps_hosts: bool = False


class RemoveSecret(Struct, frozen=True, array_like=True, gc=False, tag=26):
    """Removes a secret that no sandbox uses. Result: Applied, or Refused (WRONG_STATE)."""

    name: str


class ReencryptSecret(Struct, frozen=True, array_like=True, gc=False, tag=27):
    """Stores a secret or a password with another encryption. Result: Applied.

    Does nothing if the text has changed since the leader has read it.

    Attributes:
        name: Name of the secret; for a password, the project of the login.
        registry: Registry of the login; empty for a secret.
        update_ms: When the text was stored.
        value: The same text, encrypted.
    """

    name: str
    registry: str
    update_ms: int
    value: str


class RegistryLogin(Struct, frozen=True, array_like=True, gc=False):
    """The credentials for an image registry, with which all nodes pull images.

    Attributes:
        registry: Its address, as HOST or HOST:PORT.
        project: The project that has this login. Unlike in other rows, the default project is
            "default", because empty means all projects.
    """

    registry: str
    username: str
    password: str
    create_ms: int = 0
    project: str = ""

    def __repr__(self) -> str:
        """Return a text without the password, so that the password is never logged."""
        return f"RegistryLogin({self.registry!r}, {self.username!r}, {self.project!r})"
