"""The context of a call to `envd`: the sandbox, the user, and paths in the home directory."""

import base64
import binascii
import posixpath
from dataclasses import dataclass
from typing import Final

from prism_client.aio.operations import files
from prism_client.aio.operations.reference import SandboxRef
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten, validate_user
from prism_contract.numerals import is_integer
from prism_gateway.e2b.users import HOME, USER

_HOMES: Final = {"": "/root", "root": "/root", USER: HOME}
#: Limit for reading a sandbox's /etc/passwd, in which the home directory of a user is looked up.
_FILE_BYTES_MAX: Final = 128 * 1024


@dataclass(frozen=True, slots=True)
class SandboxCall:
    """A call to a sandbox.

    Attributes:
        sandbox: The sandbox, by its id; see `for_client`.
        user: Name or id of the user, with an optional `:group`; empty means the image's user.
        timeout_s: Limit for the call that the client has set; None means no limit.
        directory: The directory that an empty path refers to; empty means the home directory of the
            user.
    """

    sandbox: SandboxRef
    user: str
    timeout_s: float | None = None
    directory: str = ""

    async def home(self) -> str:
        """Return the home directory of the user.

        Raises:
            InvalidArgumentError: The sandbox has no such user.
        """
        user = self.user.partition(":")[0]
        if user in _HOMES:
            return _HOMES[user]
        accounts = await files.read(self.sandbox, "/etc/passwd", _FILE_BYTES_MAX)
        for line in accounts.decode(errors="replace").split("\n"):
            match line.split(":"):
                case [name, _, user_id, _, _, home, *_] if user in (name, user_id):
                    return home or "/"
        if is_integer(user):  # an id needs no account
            return "/"
        raise InvalidArgumentError(f"the sandbox has no user {shorten(user)}")

    async def resolve(self, path: str, home: str = "") -> str:
        """Return an absolute path without "..", and without a slash at its end.

        As in E2B, an empty path is the working directory of the template, but a relative path
        begins in the home directory of the user. A caller that knows it can pass it as `home`.
        """
        path = path or self.directory
        if not path.startswith("/"):
            home = home or await self.home()
            path = posixpath.join(home, f"{path}/".removeprefix("~/").lstrip("/"))
        return posixpath.normpath(path)


def user_of(authorization: str, default: str) -> str:
    """Return the user name from an `Authorization: Basic` header.

    Raises:
        InvalidArgumentError: The header is malformed.
    """
    scheme, _, value = authorization.partition(" ")
    if scheme.lower() != "basic":
        return default
    try:
        name = base64.b64decode(value, validate=True).decode().partition(":")[0]
    except (binascii.Error, ValueError):
        raise InvalidArgumentError("Authorization: malformed") from None
    return validate_user(name, "Authorization") if name else default
