"""The conditions of WriteFile, with which a client avoids erasing the changes of others."""

import hashlib
import re

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.guest.files.base import Files
from prism_contract.errors import (
    AlreadyExistsError,
    InvalidArgumentError,
    NotFoundError,
    WrongStateError,
)


def has_condition(request: sandbox_pb2.WriteFileRequest) -> bool:
    """Return whether a write depends on what is at its path."""
    return request.if_missing or bool(request.if_sha256)


def check_condition(request: sandbox_pb2.WriteFileRequest) -> None:
    """Raise InvalidArgumentError if the condition of a request is not valid."""
    if request.if_sha256 and not re.fullmatch("[0-9a-fA-F]{64}", request.if_sha256):
        raise InvalidArgumentError("if_sha256: use 64 hexadecimal digits", field="if_sha256")
    if request.if_sha256 and request.if_missing:
        raise InvalidArgumentError("if_missing: cannot be set with if_sha256", field="if_missing")


def changed(path: str) -> WrongStateError:
    """Return the error for a file that is not the one that its writer has read."""
    message = f"{path} was changed or removed since it was read; read it again"
    return WrongStateError(message, reason="FILE_CHANGED")


async def require_condition(request: sandbox_pb2.WriteFileRequest, call: Files) -> None:
    """Raise an error unless the condition of a request holds now."""
    path = request.path
    if request.if_missing:
        try:
            await call.describe(path, with_attributes=False)
        except NotFoundError:
            return
        raise AlreadyExistsError(f"{path} already exists", field="path", reason="FILE_EXISTS")
    digest = hashlib.sha256()
    try:
        async for data in call.read(path):
            digest.update(data)
    except NotFoundError:
        raise changed(path) from None
    if digest.hexdigest() != request.if_sha256.lower():
        raise changed(path)
