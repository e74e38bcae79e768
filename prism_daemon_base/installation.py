"""Checks that the installed SDK belongs to the installed Prism.

The distributions prism-sandboxes and prism-sandboxes-client both contain the SDK's files. pip and
uv let one of them overwrite or remove the files of the other, without a warning.

prism-sandboxes does not require the other distribution: an install from a git URL would look for
that name in a public index, where anybody can publish it.
"""

import os
from typing import Final

_PREFIX: Final = "prism_sandboxes-"
_SUFFIX: Final = ".dist-info"
_REMEDY: Final = (
    "Prism contains the SDK: run `pip uninstall prism-sandboxes-client`, "
    "and repeat the command that installed Prism with --force-reinstall"
)


def find_problem() -> str | None:
    """Return what is wrong with this installation, and how to repair it."""
    # Each start of prismctl runs this, and importlib.metadata takes long to import.
    folder = os.path.dirname(os.path.dirname(__file__))
    try:
        names = os.listdir(folder)
    except OSError:  # imports also work from an archive, or without the right to list the folder
        return None
    versions = [
        name.removeprefix(_PREFIX).removesuffix(_SUFFIX)
        for name in names
        if name.startswith(_PREFIX) and name.endswith(_SUFFIX)
    ]
    if not versions:  # a checkout
        return None
    try:
        from prism_contract import __version__
    except ImportError:
        return f"the SDK's files were removed from {folder}. {_REMEDY}"
    if __version__ not in versions:
        return f"{folder} has Prism {versions[0]}, but the SDK {__version__}. {_REMEDY}"
    return None
