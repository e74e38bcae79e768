"""The names in `ssh USER@SANDBOX.prism`, and the host key of all sandboxes of this user."""

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

from prism_cli.terminal.errors import CliError
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten
from prism_contract.operator_file import config_directory

if TYPE_CHECKING:
    import asyncssh

    from prism_client.config import ClientConfig

#: The domain of all sandboxes in the configuration of ssh.
DOMAIN: Final = "prism"
#: ssh always sends a user. The configuration makes it send this one if the command line has none.
DEFAULT_USER: Final = "default"


def to_user(username: str) -> str:
    """Return the user for commands in the sandbox, or "" for the image's user."""
    return "" if username == DEFAULT_USER else username


def parse_host(host: str) -> tuple[str, str | None, str | None]:
    """Return the sandbox, the project and the region in a host name. Missing parts are None.

    In NAME.WORD.prism, WORD is returned as the project. Call `is_region` to find out whether it is
    a region instead.

    Raises:
        InvalidArgumentError: The host name has another form.
    """
    match host.removesuffix(f".{DOMAIN}").split("."):
        case [str(name)] if name:
            return name, None, None
        case [str(name), str(project)] if name and project:
            return name, project, None
        case [str(name), str(project), str(region)] if name and project and region:
            return name, project, region
    raise InvalidArgumentError(
        f"{shorten(host)} is not NAME.{DOMAIN}, NAME.PROJECT.{DOMAIN}, NAME.REGION.{DOMAIN} or "
        f"NAME.PROJECT.REGION.{DOMAIN}"
    )


async def is_region(config: "ClientConfig", name: str, word: str) -> bool:
    """Return whether the word in NAME.WORD.prism is a region, and not a project.

    Raises:
        CliError: The word is both a region and a project. A guess could open a shell in the wrong
            sandbox.
    """
    from prism_client.aio.connection import Connection
    from prism_client.aio.operations.projects import get_project
    from prism_client.aio.operations.regions import list_regions
    from prism_contract.errors import NotFoundError, PermissionDeniedError

    connection = Connection(config)
    try:
        if all(region.name != word for region in await list_regions(connection)):
            return False
        await get_project(connection, word)
    except (NotFoundError, PermissionDeniedError):
        return True
    finally:
        await connection.close()
    raise CliError(
        f"{word} is a project and a region: name both, as in {name}.{word}.here.{DOMAIN} or "
        f"{name}.default.{word}.{DOMAIN}"
    )


def ssh_directory() -> Path:
    """Return the directory for the files of `prismctl ssh setup`. It need not exist."""
    return config_directory() / "ssh"


def load_host_key() -> "asyncssh.SSHKey":
    """Return the host key, and create it on first use.

    Raises:
        CliError: The key cannot be read or written.
    """
    import asyncssh

    path = ssh_directory() / "host_key"
    try:
        if not path.exists():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            _write_once(path, asyncssh.generate_private_key("ssh-ed25519").export_private_key())
        return asyncssh.read_private_key(path)
    except OSError as error:
        raise CliError(f"{path}: {error.strerror}") from None
    except asyncssh.KeyImportError:
        raise CliError(f"{path} is damaged; delete it, and run: prismctl ssh setup") from None


def _write_once(path: Path, data: bytes) -> None:
    """Write a file that only this user can read, unless another process has just written it."""
    partial = path.with_suffix(f".{os.urandom(8).hex()}")
    descriptor = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(descriptor, "wb") as file:
            file.write(data)
        os.link(partial, path)
    except FileExistsError:
        pass
    finally:
        partial.unlink()
