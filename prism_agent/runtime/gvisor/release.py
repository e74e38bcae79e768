"""Finds an installed `runsc`, the gVisor program, that is new enough."""

import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from typing import Final

from prism_agent.errors import StartError
from prism_contract.numerals import parse_integer

#: The oldest release that is known to work. Debian 12 has a release from 2022 that lacks statx,
#: which makes coreutils fail.
OLDEST: Final = 20240729
#: The release that deploy/fetch_gvisor.sh installs. Releases between the two were not tested, so
#: they are used like the oldest one.
RECOMMENDED: Final = 20260817
#: If this environment variable has the path of a runsc, no other one is used.
VARIABLE: Final = "PRISM_RUNSC"
#: Where deploy/fetch_gvisor.sh installs runsc.
_INSTALL_PATHS: Final = ("/usr/local/lib/prism/runsc", "~/.local/lib/prism/runsc")
#: Time for runsc to print its version.
_TIMEOUT_S: Final = 10.0
_HINT: Final = "install gVisor from gvisor.dev, or run deploy/fetch_gvisor.sh in a checkout"


class NoRunscError(StartError):
    """No usable runsc is installed. The text explains why to the user."""


@dataclass(frozen=True, slots=True)
class Runsc:
    """A runsc that is new enough."""

    path: str
    version: str
    #: The date of the release, as YYYYMMDD.
    date: int

    @property
    def is_current(self) -> bool:
        """Whether this is the recommended release or a later one."""
        return self.date >= RECOMMENDED

    @property
    def warning(self) -> str | None:
        """Why and how to replace this release; None if it is current."""
        if self.is_current:
            return None
        return (
            f"this release is older than {RECOMMENDED}, so it lacks security fixes, sudo, /dev/tty "
            f"and extended attributes: {_HINT}"
        )


def find_runsc() -> Runsc:
    """Return the newest runsc that is installed.

    If $PRISM_RUNSC is set, only that file is checked. Otherwise the search covers $PATH, and
    the paths to which deploy/fetch_gvisor.sh installs.

    Raises:
        NoRunscError: No runsc is installed, or each one is too old or does not run.
    """
    configured = os.environ.get(VARIABLE)
    candidates = [configured] if configured else [shutil.which("runsc") or "", *_INSTALL_PATHS]
    found: list[Runsc] = []
    problems: list[str] = []
    for candidate in candidates:
        path = os.path.expanduser(candidate)
        if path and (configured or os.access(path, os.X_OK)):
            try:
                found.append(_check_release(os.path.abspath(path)))
            except NoRunscError as problem:
                problems.append(f"{VARIABLE}: {problem}" if configured else str(problem))
    if found:
        return max(found, key=lambda runsc: runsc.date)
    if problems:
        raise NoRunscError("; ".join(problems))
    raise NoRunscError(f"runsc is not installed: {_HINT}")


def _check_release(path: str) -> Runsc:
    try:
        result = subprocess.run(  # noqa: S603
            [path, "--version"],
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_TIMEOUT_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise NoRunscError(f"{path} does not run: {error}") from None
    lines = result.stdout.strip().splitlines()
    match = re.match(r"runsc version (\S*?([0-9]{8})\S*)", lines[0]) if lines else None
    if match is None:
        output = repr(lines[0]) if lines else "nothing"
        raise NoRunscError(f"{path} --version printed {output}, without a release date: {_HINT}")
    if parse_integer(match[2]) < OLDEST:
        raise NoRunscError(
            f"{path} has release {match[1]}, but {OLDEST} or later is needed: {_HINT}"
        )
    # Resolve links now, so that an agent stays with the release that it has tested.
    return Runsc(os.path.realpath(path), match[1], parse_integer(match[2]))
