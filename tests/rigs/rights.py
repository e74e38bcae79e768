"""Checks the rights of a helper process, as the kernel reports them."""

import os
from pathlib import Path

from prism_daemon_base.confinement.rights import FIRST_USER
from prism_daemon_base.process import NOBODY

#: Runs a command with what a careless start could leave to a helper: a further group, and
#: capabilities that survive a change of the user.
WITH_MORE_RIGHTS = (
    "setpriv",
    "--groups=4",
    "--inh-caps=+dac_override",
    "--ambient-caps=+dac_override",
    "--securebits=+no_setuid_fixup",
)


def assert_has_no_rights(pid: int, user: int | None = None, *, parent: int | None = None) -> None:
    """Check that no thread of a process has a capability, or can get one.

    Args:
        pid: The process.
        user: Its user and group on the machine, if the tests run as root. By default,
            it has a user of its own, the group of nobody, and a filter for system calls.
        parent: The helper whose user it shares, if there is one.
    """
    group = user or NOBODY
    is_filtered = user is None
    user = user or FIRST_USER + (parent or pid)
    for thread in Path(f"/proc/{pid}/task").iterdir():
        lines = (line.partition(":") for line in (thread / "status").read_text().splitlines())
        status = {name: value.split() for name, _, value in lines}
        capabilities = {name: status[name] for name in ("CapInh", "CapPrm", "CapEff", "CapAmb")}
        assert all(int(value, 16) == 0 for (value,) in capabilities.values()), capabilities
        assert status["NoNewPrivs"] == ["1"]
        assert status["Seccomp"] == ["2"] or not is_filtered
        if os.geteuid() == 0:
            assert status["Uid"] == [str(user)] * 4
            assert status["Gid"] == [str(group)] * 4
            assert status["Groups"] == []
    # Other processes of the user cannot trace it. Then its files in /proc are not the user's.
    assert os.stat(f"/proc/{pid}/mem").st_uid != (user if os.geteuid() == 0 else os.geteuid())
