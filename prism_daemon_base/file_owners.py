"""Decides whether a user writes a file itself, or root writes it and makes the user its owner.

E2B's clients expect to write anywhere. The gateway decides for a single file and the node for a
batch, and both must agree.
"""

import stat

from prism.sandbox.v1 import sandbox_pb2 as pb


def is_sticky(directory: pb.FileInfo) -> bool:
    """Return whether users may replace only their own files in a directory, as in /tmp."""
    return bool(directory.mode & stat.S_ISVTX)


def may_write(user: str, directory: pb.FileInfo, old: pb.FileInfo | None) -> bool:
    """Return whether a user is certainly allowed to create or replace a file.

    Args:
        user: The user, as in a request.
        directory: The directory of the file, which the user can reach.
        old: The existing file, if the directory is sticky.
    """
    if user in ("", "root"):
        return True
    if directory.owner == user:
        return bool(directory.mode & stat.S_IWUSR)
    return bool(directory.mode & stat.S_IWOTH) and (old is None or old.owner == user)
