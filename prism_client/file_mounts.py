"""The rules for mounts of single files, which compose files and Docker's API share."""

from collections.abc import Collection, Iterable, Mapping
from pathlib import PurePosixPath


def find_volume_conflict(files: Iterable[str], mounts: Mapping[str, str]) -> str | None:
    """Return an error message if a mounted file would be written into a named volume.

    Docker only hides the volume's file at that path. Prism copies a mounted file, which would
    replace the volume's file permanently, and for all sandboxes.

    Args:
        files: The paths of the mounted files in the sandbox.
        mounts: The name of the volume at each mount point. Empty for other kinds of mounts.
    """
    volumes = {PurePosixPath(path.lstrip("/")): name for path, name in mounts.items()}
    for file in files:
        parents = PurePosixPath(file.lstrip("/")).parents
        if name := next((volumes[each] for each in parents if each in volumes), ""):
            return (
                f"{file} is in the volume {name}, and a copy of the mounted file would overwrite "
                "the volume's own: mount a directory, or mount the file outside of the volume"
            )
    return None


def find_hardening_conflict(
    files: Mapping[str, bool], mounts: Collection[str], tmpfs: Collection[str], is_read_only: bool
) -> str | None:
    """Return an error message if the copy of a mounted file would be lost, or not be writable.

    Args:
        files: Whether each mounted file is writable, by its path in the sandbox.
        mounts: All mount points, except those in `tmpfs`.
        tmpfs: The paths of file systems in memory.
        is_read_only: Whether the root file system is read-only.
    """
    for file, is_writable in files.items():
        parents = map(str, PurePosixPath(file).parents)
        above = next((each for each in parents if each in mounts or each in tmpfs), None)
        if above in tmpfs:
            return f"{file} is in the tmpfs {above}, to which no file is copied: mount a directory"
        if above is None and is_writable and is_read_only:
            return f"{file} is on the read-only root: add `:ro`, or mount its directory"
    return None
