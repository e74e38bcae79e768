"""Extended attributes of files: which ones are copied, and how an archive contains them.

An archive has the attributes `user.*`, ACLs and file capabilities. ACLs and capabilities contain
user ids, which are stored as the sandbox sees them, like the ids of owners. Without
`Owners.are_kept`, only `user.*` is written, because the others grant permissions to other users.
"""

import contextlib
import errno
import os
import stat
import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from prism_formats.archive.entry import Entry, Kind
from prism_formats.archive.system import system
from prism_formats.checkpoints import checkpoint

#: Maximum total size of a file's attributes. They must fit into the headers that a reader accepts.
ATTRIBUTES_BYTES_MAX: Final = 512 * 1024

_ACLS: Final = frozenset({b"system.posix_acl_access", b"system.posix_acl_default"})
_CAPABILITY: Final = b"security.capability"
#: Attributes with which overlayfs hides or replaces files.
_OVERLAY: Final = b"user.overlay."

# An ACL: a version, and entries of tag, permissions and id.
_ACL_HEADER: Final = struct.Struct("<I")
_ACL_ENTRY: Final = struct.Struct("<HHI")
#: POSIX_ACL_XATTR_VERSION of <linux/posix_acl_xattr.h>. An ACL with another version is invalid.
_ACL_VERSION: Final = 2
#: The tags of entries for a named user or group.
_WITH_ID: Final = frozenset({0x02, 0x08})

# File capabilities consist of the version and flags, then two pairs of masks. Version 3 adds the id
# of the root user of the user namespace in which the capabilities are valid.
_MASKS_END: Final = 20
#: VFS_CAP_REVISION_MASK of <linux/capability.h>.
_VERSION_MASK: Final = 0xFF000000
#: VFS_CAP_REVISION_2: capabilities without the id of a root user.
_VERSION_2: Final = 0x02000000
#: VFS_CAP_REVISION_3: capabilities with that id.
_VERSION_3: Final = 0x03000000

_IdMap = Callable[[int], int]


def is_copied(name: bytes) -> bool:
    """Return whether an archive can have this attribute."""
    return is_user_settable(name) and not name.startswith(_OVERLAY)


def is_user_settable(name: bytes) -> bool:
    """Return whether the programs of a sandbox can set this attribute."""
    return name.startswith(b"user.") or name in _ACLS or name == _CAPABILITY


def drop_privileges(entry: Entry) -> None:
    """Remove the set-id bits and the capabilities of a file. `tar x` as root would keep them."""
    if entry.kind is not Kind.DIRECTORY:
        entry.mode &= ~(stat.S_ISUID | stat.S_ISGID)
        entry.attributes.pop(_CAPABILITY, None)


def read_attributes(
    file: int, id_of: _IdMap, is_kept: Callable[[bytes], bool] = is_copied
) -> dict[bytes, bytes]:
    """Return the attributes of a file for an archive.

    Args:
        file: Descriptor of the file, opened for reading.
        id_of: Returns the id in the archive for an id on this machine.
        is_kept: Returns whether to include the attribute with a given name.

    Raises:
        OSError: The attributes cannot be read, or are too large.
    """
    attributes: dict[bytes, bytes] = {}
    try:
        names = system.listxattr(file)
    except OSError as error:
        if error.errno == errno.ENOTSUP:
            return attributes
        raise
    size = 0
    for name in filter(is_kept, map(os.fsencode, names)):
        checkpoint()
        try:
            value = system.getxattr(file, name)
        except OSError as error:
            if error.errno == errno.ENODATA:
                continue  # removed meanwhile
            raise
        size += len(name) + len(value)
        if size > ATTRIBUTES_BYTES_MAX:
            raise OSError(errno.E2BIG, os.strerror(errno.E2BIG))
        with contextlib.suppress(ValueError):  # valid only for another sandbox or machine
            attributes[name] = _translate(name, value, id_of, is_reading=True)
    return attributes


def write_attributes(
    file: int | str, attributes: Mapping[bytes, bytes], id_of: _IdMap, *, keep_privileges: bool
) -> None:
    """Set the attributes of a file from an archive, which may be hostile.

    Args:
        file: Descriptor or path of the file. Its owner must be final.
        attributes: The attributes.
        id_of: Returns the id on this machine for an id in the archive.
        keep_privileges: Whether to set ACLs and capabilities.

    Raises:
        OSError: An attribute cannot be set.
        ValueError: An attribute is invalid.
    """
    for name, value in attributes.items():
        checkpoint()
        if name.startswith(b"user."):
            system.setxattr(file, name, value)
        elif keep_privileges:
            system.setxattr(file, name, _translate(name, value, id_of, is_reading=False))


def _translate(name: bytes, value: bytes, id_of: _IdMap, *, is_reading: bool) -> bytes:
    """Return the value of an attribute with its ids translated by `id_of`."""
    if name in _ACLS:
        return _ACL_HEADER.pack(_ACL_VERSION) + b"".join(_acl_entries(value, id_of))
    if name != _CAPABILITY:
        return value
    head = int.from_bytes(value[:4], "little")
    flags = head & ~_VERSION_MASK
    masks = value[4:_MASKS_END]
    root = value[_MASKS_END:]
    expected = {_VERSION_2: 0, _VERSION_3: 4}.get(head & _VERSION_MASK)
    if len(value) < _MASKS_END or len(root) != expected:
        raise ValueError("its capabilities are invalid")
    root_id = int.from_bytes(root, "little")
    if is_reading:
        if id_of(root_id) != 0:
            raise ValueError("its capabilities are not valid there")
        return (_VERSION_2 | flags).to_bytes(4, "little") + masks
    if root_id != 0:
        raise ValueError("its capabilities are not valid here")
    # Version 2 would be valid on the whole machine, not only in the sandbox.
    if root_id := id_of(0):
        return (_VERSION_3 | flags).to_bytes(4, "little") + masks + root_id.to_bytes(4, "little")
    return (_VERSION_2 | flags).to_bytes(4, "little") + masks


def _acl_entries(value: bytes, id_of: _IdMap) -> Iterator[bytes]:
    body = value[_ACL_HEADER.size :]
    if value[: _ACL_HEADER.size] != _ACL_HEADER.pack(_ACL_VERSION) or len(body) % _ACL_ENTRY.size:
        raise ValueError("its ACL is invalid")
    for tag, permissions, number in _ACL_ENTRY.iter_unpack(body):
        checkpoint()
        translated = id_of(number) if tag in _WITH_ID else number
        if not 0 <= translated < 2**32:
            raise ValueError("its ACL has an id that is not valid here")
        yield _ACL_ENTRY.pack(tag, permissions, translated)
