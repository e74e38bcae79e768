"""Writes files atomically, so that a crash never leaves a partial file."""

import os
from pathlib import Path


def write_all(descriptor: int, content: bytes) -> None:
    """Write all bytes to a file descriptor.

    Raises:
        OSError: The write failed; some of the bytes may be written.
    """
    view = memoryview(content)
    while view:
        view = view[os.write(descriptor, view) :]


def write_atomically(path: Path, content: bytes, durable: bool) -> None:
    """Replace the contents of a file. Readers see either the old or the new contents.

    Args:
        path: The file.
        content: The new contents.
        durable: Sync the file and its directory, so that the change survives a crash of the
            machine.
    """
    temporary = path.with_name(f".{path.name}.new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        write_all(descriptor, content)
        if durable:
            os.fsync(descriptor)
    finally:
        os.close(descriptor)
    os.replace(temporary, path)
    if durable:
        sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Sync a directory, so that new and renamed files survive a crash of the machine."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
