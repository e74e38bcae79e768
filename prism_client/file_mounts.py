"""The rule for mounts of single files, which compose files and Docker's API share."""

from collections.abc import Iterable, Mapping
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
