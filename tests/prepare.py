"""Do the slow work of the first test run on a machine. `make test-full` and CI run this first.

Nothing depends on it: the tests do the same when they need it, and report the errors.
"""

import contextlib
import subprocess

from tests.rigs.fakes.package_mirror import package_mirror
from tests.rigs.fakes.stand_ins import stand_in
from tests.rigs.image_builder import debian_image


def main() -> None:
    """Download Debian."""
    with contextlib.suppress(AssertionError, OSError, RuntimeError, subprocess.CalledProcessError):
        debian_image()
        package_mirror("redis-server")
        stand_in("plain")


if __name__ == "__main__":
    main()
