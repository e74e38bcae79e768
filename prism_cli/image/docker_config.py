"""Reads the credentials in a config.json that `docker login` or `podman login` has written."""

import json
import os
from base64 import b64decode
from pathlib import Path
from typing import Any, Final

import typer
from prism.image.v1 import image_pb2

from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import parse_registry
from prism_contract.text_files import TextFileError, read_text
from prism_formats.archive import links

#: Docker's user name for an identity token, by which a node recognizes one.
_IDENTITY_USER: Final = "<token>"


def read_logins(path: Path, registry: str) -> list[image_pb2.LoginRequest]:
    """Return the credentials of a file. With a `registry`, return only its credentials.

    Raises:
        BadParameter: The file is invalid, or does not contain the credentials.
        InvalidArgumentError: A registry's address is invalid.
    """
    wanted = parse_registry(registry, "REGISTRY") if registry else ""
    file = Path(os.path.expanduser(path))
    try:
        links.resolve(file)
        content = json.loads(read_text(file))
        entries = dict(content.get("auths") or {}).items()
        candidates = [_to_login(key, entry) for key, entry in entries if _is_for(key, wanted)]
    except OSError as error:
        raise _error(f"{path}: {error.strerror}") from None
    except TextFileError as error:
        raise _error(error.message) from None
    except json.JSONDecodeError as error:
        raise _error(f"{path} is not a config.json of docker login: {error}") from None
    except (ValueError, TypeError, AttributeError):
        raise _error(f"{path} is not a config.json of docker login") from None
    if logins := [login for login in candidates if login.password]:
        return logins
    subject = f"password for {wanted}" if wanted else "passwords"
    if content.get("credsStore") or content.get("credHelpers"):
        raise _error(
            f"{path} has no {subject}: Docker keeps them in another program; use `prismctl image "
            "login REGISTRY` without --file"
        )
    raise _error(f"{path} has no {subject}: run docker login first")


def _is_for(key: str, registry: str) -> bool:
    """Return whether a key of `auths` matches a registry. An empty one matches any registry."""
    try:
        return registry in ("", parse_registry(key))
    except InvalidArgumentError:
        return False  # Docker and Podman also write keys with a path


def _to_login(key: str, entry: dict[str, Any]) -> image_pb2.LoginRequest:
    """Convert an entry of `auths`. The password is empty if the file does not have it."""
    username = entry.get("username", "")
    password = entry.get("password", "")
    if entry.get("identitytoken"):
        username = _IDENTITY_USER
        password = entry["identitytoken"]
    elif entry.get("auth"):
        username, _, password = b64decode(entry["auth"]).decode().partition(":")
    return image_pb2.LoginRequest(
        registry=parse_registry(key, "--file"), username=username, password=password
    )


def _error(message: str) -> typer.BadParameter:
    return typer.BadParameter(message, param_hint="'--file'")
