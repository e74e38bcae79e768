"""Finds users in the /etc/passwd and /etc/group of a sandbox.

Code in the sandbox controls these files, so they are read carefully: within the sandbox's root
directory, only if they are regular files, and only up to a maximum size. Opening such a file can
still take minutes if the code keeps its directory locked. So these files must not be read in the
event loop, or in a thread that other sandboxes need.
"""

import contextlib
import errno
import os
import re
import stat
from typing import Final

from prism_agent.linux.open_inside import open_inside
from prism_agent.runtime.guest import ID_TOO_LARGE, ROOT, User
from prism_contract.causes import DATA_UNAVAILABLE, explain_unavailable_data
from prism_contract.errors import InvalidArgumentError, QueueFullError, WrongStateError
from prism_contract.names import shorten
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.reasons import BY_SANDBOX
from prism_formats.archive.system import system
from prism_formats.checkpoints import checkpoint

#: Read at most this much: the regex search holds the GIL and delays the event loop.
_FILE_BYTES_MAX: Final = 128 << 10
#: About this many characters are searched between two checkpoints.
_PIECE_LENGTH: Final = 4096
#: Valid lines. A NUL byte would end a string of the exec's spec.
_PASSWD: Final = re.compile(
    r"^([^:\n\0]+):([^:\n\0]*):([0-9]{1,5}):([0-9]{1,5}):([^:\n\0]*):([^:\n\0]*):[^:\n\0]*$", re.M
)
_GROUP: Final = re.compile(r"^([^:\n\0]+):([^:\n\0]*):([0-9]{1,5}):([^:\n\0]*)$", re.M)
#: Matches the beginning of a line of either file, even if its ids are too large.
_ANY_IDS: Final = re.compile(r"^([^:\n]+):([^:\n]*):([0-9]+):([0-9]*)", re.M)
#: The supervisor must have space for these groups, and for those of the request and of devices.
_GROUPS_MAX: Final = 64
#: The highest id of a user or group in a sandbox. A larger one is refused.
_ID_MAX: Final = 65_535


def is_root(text: str) -> bool:
    """Return whether the user string means root. `find_user` reads no file in that case."""
    return text in ("", "0", "root")


def find_user(root: int, text: str, field: str = "start.user") -> User:
    """Return a user of a sandbox, as Docker finds it.

    Args:
        root: Descriptor of the sandbox's root directory.
        text: NAME, UID, NAME:GROUP or UID:GID; the group can also be a name or a number. Empty:
            root.
        field: The request's field with this text, for the error.

    Raises:
        InvalidArgumentError: There is no such user or group, the user has too many groups, or a
            file is too large.
    """
    if is_root(text):
        return ROOT
    name, separator, group = text.partition(":")
    # A number needs no entry, so a sandbox cannot stop such a grader with a large file.
    strict_field = "" if _is_id(name) else field
    user = _find_by_name_or_id(_read_entries(root, "etc/passwd", _PASSWD, strict_field), name)
    if user is not None:
        uid = parse_integer(user[2])
        gid = parse_integer(user[3])
        home = user[5] or "/"
        name = user[0]
    elif _is_id(name):
        # A number needs no entry. Such a user has the group 0, as in Docker.
        uid = parse_integer(name)
        gid = 0
        home = "/"
    else:
        raise _not_found(root, "user", name, "/etc/passwd", field)
    groups = _read_entries(root, "etc/group", _GROUP, strict_field)
    if separator:
        entry = _find_by_name_or_id(groups, group)
        if entry is None and not _is_id(group):
            raise _not_found(root, "group", group, "/etc/group", field)
        return User(uid, parse_integer(entry[2] if entry is not None else group), (), home)
    supplementary = [parse_integer(entry[2]) for entry in groups if name in entry[3].split(",")]
    if len(supplementary) > _GROUPS_MAX:
        raise InvalidArgumentError(
            f"{field}: the user {shorten(name)} is in more than {_GROUPS_MAX} groups; choose one "
            "with USER:GROUP",
            field=field,
            metadata=BY_SANDBOX,
        )
    return User(uid, gid, tuple(supplementary), home)


class OwnerNames:
    """The names of the users and groups of a sandbox, for the owners of its files.

    Args:
        root: Descriptor of the sandbox's root directory.
    """

    def __init__(self, root: int) -> None:
        self._users: dict[str, str] = {}
        self._groups: dict[str, str] = {}
        # Do not fail, because the call may have changed a file already.
        with contextlib.suppress(QueueFullError, WrongStateError):
            self._users = _names_of(_read_entries(root, "etc/passwd", _PASSWD))
            self._groups = _names_of(_read_entries(root, "etc/group", _GROUP))

    def find(self, uid: int, gid: int) -> tuple[str, str]:
        """Return the names for two ids. An id without a name is returned as text."""
        return self._users.get(str(uid), str(uid)), self._groups.get(str(gid), str(gid))


def _names_of(entries: list[tuple[str, ...]]) -> dict[str, str]:
    # If an id has several names, the first one is used, as in the C library.
    return {entry[2].lstrip("0") or "0": entry[0] for entry in reversed(entries)}


def _not_found(root: int, kind: str, name: str, file: str, field: str) -> InvalidArgumentError:
    entry = _find_by_name_or_id(_ANY_IDS.findall(_read(root, file.removeprefix("/"))), name)
    ids = [name] if entry is None else entry[2:]
    if too_large := [each for each in ids if re.fullmatch("[0-9]+", each) and not _is_id(each)]:
        whose = "" if entry is None or name == too_large[0] else f" of the {kind} {shorten(name)}"
        return InvalidArgumentError(
            f"{field}: the id {too_large[0][:20]}{whose} is too large: users and groups in a "
            f"sandbox have the ids 0 to {_ID_MAX}",
            field=field,
            reason=ID_TOO_LARGE,
        )
    return InvalidArgumentError(
        f"{field}: the sandbox has no {kind} {shorten(name)} in {file}; use a name from that "
        "file, or a number",
        field=field,
        metadata={"resource": kind, "name": name[:100], **BY_SANDBOX},
    )


def _fits(digits: str) -> bool:
    """Like `_is_id`, but faster, for the digits of a valid line."""
    return len(digits) < 5 or _is_id(digits)


def _is_id(text: str) -> bool:
    return len(text) <= 5 and is_integer(text) and parse_integer(text) <= _ID_MAX


def _find_by_name_or_id(entries: list[tuple[str, ...]], text: str) -> tuple[str, ...] | None:
    """Return the entry with this name, or with this id if no entry has the name."""
    for entry in entries:
        if entry[0] == text:
            return entry
    digits = text.lstrip("0")
    return next((entry for entry in entries if text and entry[2].lstrip("0") == digits), None)


def _read_entries(
    root: int, path: str, pattern: re.Pattern[str], field: str = ""
) -> list[tuple[str, ...]]:
    """Return the fields of the valid lines of a passwd or group file."""
    text = _read(root, path, field)
    entries: list[tuple[str, ...]] = []
    start = 0
    while start < len(text):
        checkpoint()
        end = text.find("\n", start + _PIECE_LENGTH) + 1 or len(text)
        found = pattern.findall(text, start, end)
        entries += [it for it in found if _fits(it[2]) and (len(it) == 4 or _fits(it[3]))]
        start = end
    return entries


def _read(root: int, path: str, field: str = "") -> str:
    """Return the first lines of a file. With the `field` of a request, fail if there are more."""
    content = b""
    try:
        # The agent runs as root and could read /proc, so symlinks into /proc are refused.
        file = open_inside(root, path, os.O_RDONLY | os.O_NONBLOCK, one_mount=True)
        try:
            if stat.S_ISREG(system.fstat(file).st_mode):
                content = system.read(file, _FILE_BYTES_MAX + 1)
        finally:
            system.close(file)
    except OSError as error:
        # Without these errors, the user would seem not to exist, or would get the wrong groups.
        if error.errno in (errno.EMFILE, errno.ENFILE):
            text = f"cannot read /{path} of the sandbox: too many files are open"
            raise QueueFullError(text, retry_after_s=1.0) from None
        if error.errno == errno.EIO:
            text = f"the node cannot read {path} of the sandbox"
            raise explain_unavailable_data(WrongStateError(text, reason=DATA_UNAVAILABLE)) from None
    if len(content) > _FILE_BYTES_MAX:
        if field:
            text = f"/{path} of the sandbox is larger than {_FILE_BYTES_MAX >> 10} KiB"
            raise InvalidArgumentError(
                f"{field}: {text}; use UID:GID", field=field, metadata=BY_SANDBOX
            )
        content = content.rpartition(b"\n")[0]
    return content.decode("utf-8", "replace")
