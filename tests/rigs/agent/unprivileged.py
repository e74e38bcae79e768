"""Run an agent as an unprivileged user, from tests that run as root."""

import functools
import os
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.programs import ROOT, run_program

#: A user id without an account, which containers have too. Each test process has its own,
#: also if several of them run on one machine.
UID = 60_001 + os.getpid() % 5_000
_BECOME_USER = ("setpriv", f"--reuid={UID}", f"--regid={UID}", "--clear-groups", "--inh-caps=-all")
_DROP = (*_BECOME_USER, "--bounding-set=-all", "--")
#: Subordinate ids of the user, far from those of people and agents.
SUBORDINATE_ID = 0x1000_0000 + (os.getpid() % 5_000 << 16)
#: Gives the user an account with subordinate ids, seen only by the command that it runs.
_WITH_ACCOUNT = """
rm -f "$0"/*
for file in passwd group subuid subgid; do cat /etc/$file > "$0/$file"; done
echo "prism-test:x:$1:$1::/:/bin/sh" >> "$0/passwd"
echo "prism-test:x:$1:" >> "$0/group"
echo "prism-test:$2:65536" | tee -a "$0/subuid" >> "$0/subgid"
for file in passwd group subuid subgid; do mount --bind "$0/$file" /etc/$file || exit 1; done
# On most machines, udev lets all users open this device.
[ ! -e /dev/net/tun ] || {
  mknod -m 666 "$0/tun" c 10 200; mount --bind "$0/tun" /dev/net/tun || exit 1
}
shift 2
exec "$@"
"""
_SYSTEM_PYTHON = "/usr/bin/python3"


@functools.cache
def python_command() -> tuple[str, ...]:
    """Return a command that runs Python with this project's packages as the unprivileged user.

    The interpreter of the tests may be in a home directory that other users cannot enter; then the
    system's Python is tried. Returns () if neither works.
    """
    paths = f"{ROOT}:{ROOT / 'proto'}:{sysconfig.get_path('purelib')}"
    own = f"{sys.version_info[0]}.{sys.version_info[1]}"
    for python in (str(Path(sys.executable).resolve()), _SYSTEM_PYTHON):
        command = ("env", f"PYTHONPATH={paths}", "HOME=/", python)
        # One package of the checkout and one compiled one show that the user can read both places.
        code = "import sys, msgspec, prism_agent; print('%d.%d' % sys.version_info[:2])"
        tried = run_program(*_DROP, *command, "-c", code, status=None, cwd=Path("/"))
        if tried.returncode == 0 and tried.stdout.strip() == own:
            return command
    return ()


_readable_checkout = needs.Need(
    "a checkout and a Python that other users can read",
    python_command,
    "sudo make test in a clone below /tmp",
    (needs.root, needs.programs("setpriv", "newuidmap")),
    is_optional=True,  # no installation can change where the clone is
)
#: The tests can run an agent as the unprivileged user.
second_user = needs.Need(
    "user namespaces for users without root",
    lambda: needs.succeeds(*_DROP, "unshare", "--user", "--map-root-user", "true"),
    "make up without root, which says what to change",
    (_readable_checkout,),
)


@contextmanager
def home() -> Iterator[Path]:
    """Create a temporary directory of the unprivileged user, who cannot enter those of pytest."""
    with tempfile.TemporaryDirectory(prefix="prism-plain-") as name:
        os.chown(name, UID, UID)
        yield Path(name)


def rootless_agent(
    directory: Path, control: str, *flags: str, prefix: tuple[str, ...] = ()
) -> AgentProcess:
    """Return an agent of the unprivileged user, who has subordinate ids; not yet started.

    The command `prefix` runs as root, before the user changes.
    """
    return AgentProcess(
        directory / "data",
        control,
        *flags,
        prefix=(*prefix, *with_subordinate_ids(directory)),
        python=python_command(),
    )


def agent_without_ids(directory: Path, control: str) -> AgentProcess:
    """Return an agent of the unprivileged user, who has no subordinate ids; not yet started."""
    return AgentProcess(directory / "data", control, prefix=_DROP, python=python_command())


def with_subordinate_ids(directory: Path) -> tuple[str, ...]:
    """Return a command that runs another one as the unprivileged user, who has subordinate ids.

    Args:
        directory: The user's home directory.
    """
    account = directory / "etc"
    account.mkdir(exist_ok=True)
    return (
        *("unshare", "--mount", "--propagation=slave", "sh", "-c", _WITH_ACCOUNT, str(account)),
        *(str(UID), str(SUBORDINATE_ID), *_BECOME_USER, "--"),
    )


def processes() -> list[str]:
    """Return the command lines of all processes of the unprivileged user."""
    return [
        " ".join(process.info["cmdline"] or [])
        for process in psutil.process_iter(["uids", "cmdline", "status"])
        if process.info["uids"].real == UID and process.info["status"] != psutil.STATUS_ZOMBIE
    ]
