"""Adds the user `user`, under which E2B runs commands, to sandboxes whose image lacks it."""

import io
import tarfile
import time
from typing import Final

from prism_client.aio.operations import files
from prism_client.aio.operations.reference import SandboxRef
from prism_contract.errors import NotFoundError, PrismError
from prism_contract.limits import KIB
from prism_contract.numerals import is_integer, parse_integer

USER: Final = "user"
HOME: Final = f"/home/{USER}"
#: Limit for reading each of a sandbox's files with accounts, such as /etc/passwd.
_FILE_BYTES_MAX: Final = 128 * KIB
_IDS: Final = range(1000, 60_000)
#: A locked password: no password matches. With `x`, sudo would look for the user in /etc/shadow.
LOCKED: Final = "*"
#: Lets the user become root with `sudo`, if the image has it.
SUDOERS: Final = f"{USER} ALL=(ALL:ALL) NOPASSWD: ALL"


async def add_user(sandbox: SandboxRef) -> None:
    """Add `user` and its home directory to a new sandbox, unless its image has them."""
    users = await _read(sandbox, "/etc/passwd")
    if account := next((fields for fields in _lines(users) if fields[0] == USER), None):
        # `useradd` creates no home directory by default, but commands begin there.
        ids = [parse_integer(each) for each in account[2:4] if is_integer(each)]
        if len(ids) == 2 and await files.find(sandbox, HOME) is None:
            await _write_archive(sandbox, _make_archive(ids[0], ids[1], {}))
        return
    groups = await _read(sandbox, "/etc/group")
    used = {fields[2] for text in (users, groups) for fields in _lines(text) if len(fields) > 2}
    number = next(each for each in _IDS if str(each) not in used)
    passwd = f"{_with_newline(users)}{USER}:{LOCKED}:{number}:{number}::{HOME}:/bin/bash\n"
    group = f"{_with_newline(groups)}{USER}:x:{number}:\n"
    files_of_etc = {
        "etc/passwd": (passwd, 0o644),
        "etc/group": (group, 0o644),
        f"etc/sudoers.d/{USER}": (f"{SUDOERS}\n", 0o440),
    }
    await _write_archive(sandbox, _make_archive(number, number, files_of_etc))


def _lines(text: str) -> list[list[str]]:
    return [line.split(":") for line in text.splitlines()]


def _with_newline(text: str) -> str:
    """Return a text that ends with a newline, unless it is empty."""
    return text if text.endswith("\n") or not text else f"{text}\n"


async def _read(sandbox: SandboxRef, path: str) -> str:
    try:
        content = await files.read(sandbox, path, _FILE_BYTES_MAX)
    except NotFoundError as error:
        if error.reason != "FILE_NOT_FOUND":
            raise
        return ""
    return content.decode(errors="surrogateescape")


def _make_archive(user_id: int, group_id: int, texts: dict[str, tuple[str, int]]) -> bytes:
    """Return a tar archive with the home directory of the user, and with files.

    Args:
        user_id: Id of the user.
        group_id: Id of its group.
        texts: The contents and the permissions of the files, by their names.
    """
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for name, (text, mode) in texts.items():
            content = text.encode(errors="surrogateescape")
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = mode
            entry.mtime = int(time.time())
            archive.addfile(entry, io.BytesIO(content))
        entry = tarfile.TarInfo(HOME.removeprefix("/"))
        entry.type = tarfile.DIRTYPE
        entry.mode = 0o755
        entry.mtime = int(time.time())
        entry.uid = user_id
        entry.gid = group_id
        archive.addfile(entry)
    return buffer.getvalue()


async def _write_archive(sandbox: SandboxRef, archive: bytes) -> None:
    written = await files.extract(sandbox, archive)
    if written.problems:
        raise PrismError(f"cannot add a user: {written.problems[0].message}")
