"""The processes that read hostile input for a daemon have none of its rights."""

import gzip
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import psutil
import pytest

from prism_contract.limits import MIB
from prism_daemon_base.process import NOBODY
from tests import needs
from tests.rigs.agent.unprivileged import (
    SUBORDINATE_ID,
    UID,
    home,
    python_command,
    second_user,
    with_subordinate_ids,
)
from tests.rigs.rights import WITH_MORE_RIGHTS, assert_has_no_rights

pytestmark = needs.root

#: An agent whose worker waits in the middle of its task. The agent has a secret in its environment,
#: and a file that its children would inherit.
_AGENT: Final = """
import os, sys
from prism_agent.data.images.archive import read_all
from prism_agent.data.images.worker import process
from prism_agent.linux import user_namespace
if os.geteuid():
    user_namespace.enter(user_namespace.create())
os.environ['PRISM_TOKEN'] = 'secret'
os.set_inheritable(os.open('/etc/passwd', os.O_RDONLY), True)
with open(sys.argv[1], 'r+b') as file, process.piped('decompress', read_all(file)) as output:
    output.read(1)
    print(flush=True)
    sys.stdin.read()
    output.read()
"""
#: What the builder of templates does before it reads its input.
_HELPER: Final = """
import sys
from prism_daemon_base.process import drop_privileges
drop_privileges()
print(flush=True)
sys.stdin.read()
"""


@contextmanager
def waiting(*command: str) -> Iterator[psutil.Process]:
    """Run a program, which prints a line when it is ready, and ends with its input."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"\n"
        yield psutil.Process(process.pid)
    assert process.returncode == 0


@pytest.mark.parametrize("has_root", [True, False], ids=["root", "rootless"])
def test_the_worker_for_images_has_only_its_input_and_its_output(has_root: bool) -> None:
    if not has_root:
        second_user.check()
    with home() as directory:
        archive = directory / "archive"
        archive.write_bytes(gzip.compress(bytes(8 * MIB)))
        os.chown(archive, UID, UID)
        if has_root:
            python = (*WITH_MORE_RIGHTS, sys.executable)
            user = None
        else:
            python = (*with_subordinate_ids(directory), *python_command())
            user = SUBORDINATE_ID + NOBODY - 1
        with waiting(*python, "-c", _AGENT, str(archive)) as agent:
            _, worker = agent.children(recursive=True)
            assert_has_no_rights(worker.pid, user)
            assert set(worker.environ()) - {"LD_LIBRARY_PATH", "PYTHONHOME"} == {"PYTHONPATH"}
            top = Path(f"/proc/{worker.pid}")
            assert sorted(os.listdir(top / "fd")) == ["0", "1", "2"]
            assert str(archive) not in [each.path for each in worker.open_files()]
            # Its errors go to a file on the node's disk.
            assert re.search(r"Max file size +\d{1,6} +\d{1,6} ", (top / "limits").read_text())
            # Its filter allows `stat`.
            assert not (top / "root/etc").exists()
            assert not (top / "cwd/etc").exists()


@pytest.mark.parametrize("user", [0, UID], ids=["root", "other"])
def test_a_helper_keeps_no_capability_of_its_daemon(user: int) -> None:
    """A daemon without root can have some too, such as for a low port."""
    second_user.check()
    start = (f"--reuid={user}", f"--regid={user}", "--clear-groups", *WITH_MORE_RIGHTS[2:])
    with waiting("setpriv", *start, *python_command(), "-c", _HELPER) as helper:
        assert_has_no_rights(helper.pid, user or NOBODY)
