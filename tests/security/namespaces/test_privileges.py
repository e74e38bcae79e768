"""Programs that give their user more rights: set-uid, file capabilities, su.

They work inside a sandbox, as on every Linux machine. They give no right that its root lacks.
"""

import json
from typing import Final

import psutil

from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.security.attacks import DOCKER_CAPABILITIES, run_attacks
from tests.security.namespaces.root_attacks import ROOT_ATTACKS

pytestmark = [SHARED_LOOP, needs.root]

#: Prints user ids and capabilities of the process.
_WHO: Final = """
import json, os
lines = (line.split(':') for line in open('/proc/self/status'))
status = {line[0]: line[1].split() for line in lines if len(line) == 2}
print(json.dumps({'uid': os.geteuid()} | {
    name: int(status[name][0], 16) for name in ('CapInh', 'CapPrm', 'CapEff', 'CapBnd', 'CapAmb')}))
"""
#: Gives copies of Python all capabilities that exist, or a user id.
_INSTALL: Final = """
import os, shutil, struct, sys
def copy(name, mode=0o755):
    path = f'/usr/local/bin/{name}'
    shutil.copyfile(os.path.realpath(sys.executable), path)
    os.chmod(path, mode)
    return path
copy('set-uid', 0o4755)
everything = 2**32 - 1
for name, effective in (('permitted', 0), ('effective', 1)):
    words = 0x02000000 | effective, everything, 0, everything, 0
    os.setxattr(copy(name), 'security.capability', struct.pack('<5I', *words))
"""


async def who(agent: AgentProcess, sandbox: str, python: str, user: str) -> dict[str, int]:
    result = await agent.run(sandbox, [python, "-c", _WHO], user=user)
    assert result.code == 0, result.stderr
    found: dict[str, int] = json.loads(result.stdout)
    return found


async def test_set_uid_programs_and_file_capabilities_give_only_rights_of_the_sandbox(
    agent: AgentProcess, sandbox: str
) -> None:
    installed = await agent.python(sandbox, _INSTALL)
    assert installed.code == 0, installed.stderr
    found = await who(agent, sandbox, "/usr/local/bin/set-uid", "sandbox")
    assert (found["uid"], found["CapEff"], found["CapBnd"]) == (0, *[DOCKER_CAPABILITIES] * 2)
    found = await who(agent, sandbox, "/usr/local/bin/permitted", "sandbox")
    assert found["uid"] == 1000
    assert found["CapPrm"] == DOCKER_CAPABILITIES
    assert found["CapEff"] == 0
    # The kernel refuses a program that needs capabilities which it cannot get.
    refused = await agent.run(sandbox, ["/usr/local/bin/effective", "-c", ""], user="sandbox")
    assert refused.code == 126
    assert b"Operation not permitted" in refused.stderr

    # On the host, such a root has the ids of its sandbox.
    program = "import os, time; os.setuid(0); print('up', flush=True); time.sleep(60)"
    call = agent.start_exec(sandbox, ["/usr/local/bin/set-uid", "-c", program], user="sandbox")
    await call.read_until(b"up\n")
    (process,) = psutil.Process(max(agent.supervised(sandbox))).children()
    assert process.uids().real == agent.traces(sandbox).uid
    call.cancel()


_DROP: Final = """
import ctypes, os, struct, sys
libc = ctypes.CDLL(None, use_errno=True)
chown, dac_override, setuid = 0, 1, 7
for capability in (chown, dac_override): assert libc.prctl(24, capability, 0, 0, 0) == 0
assert libc.capset(struct.pack('=Ii', 0x20080522, 0), bytes(24)) == 0
for capability in (chown, dac_override, setuid):
    assert libc.prctl(47, 2, capability, 0, 0) < 0  # PR_CAP_AMBIENT_RAISE
try: os.setuid(7)
except PermissionError: pass
else: sys.exit('setuid')
os.execv('/usr/local/bin/set-uid', ['set-uid', '-c', sys.argv[1]])
"""


async def test_dropped_capabilities_do_not_come_back(agent: AgentProcess, sandbox: str) -> None:
    """A program of root regains them, but never those dropped from the bounding set."""
    await agent.python(sandbox, _INSTALL)
    result = await agent.run(sandbox, ["python3", "-c", _DROP, _WHO])
    assert result.code == 0, result.stderr
    found = json.loads(result.stdout)
    assert found["CapEff"] == found["CapBnd"] == DOCKER_CAPABILITIES & ~0b11


async def test_su_needs_a_password_that_nobody_has(agent: AgentProcess, sandbox: str) -> None:
    become = await agent.run(sandbox, ["su", "sandbox", "-c", "id -u"], user="root")
    assert become.stdout == b"1000\n"
    assert (await agent.run(sandbox, ["cat", "/etc/shadow"], user="sandbox")).stdout == b""
    refused = await agent.run(sandbox, ["su", "-c", "id -u"], stdin=b"\nroot\n", user="sandbox")
    assert refused.code == 1
    assert refused.stdout == b""


async def test_attacks_fail_also_after_a_change_of_the_user(
    agent: AgentProcess, sandbox: str
) -> None:
    """A user whom the sandbox has made, with groups of its choice."""
    script = (
        "echo mallory:x:4711:0:::/bin/sh >> /etc/passwd; echo disk2:x:6:mallory >> /etc/group; "
        "echo docker:x:999:mallory >> /etc/group"
    )
    await agent.run(sandbox, ["sh", "-c", script])
    groups = await agent.run(sandbox, ["id", "-G"], user="mallory")
    assert groups.stdout == b"0 6 999\n"
    assert await run_attacks(agent, sandbox, ROOT_ATTACKS, {}, "mallory") == {}


async def test_processes_cannot_become_users_that_other_sandboxes_have_too(
    agent: AgentProcess, sandbox: str
) -> None:
    """Files can belong to these users. The kernel counts pipes and others by the real user id."""
    program = (
        "import os\n"
        "real = lambda uid: os.setreuid(uid, -1)\n"
        "for change in os.setuid, real, lambda uid: os.setresuid(uid, -1, -1):\n"
        "    for uid in 65_536, 2**31 - 1, 2**32 - 2:\n"
        "        try: change(uid)\n"
        "        except OSError as error: print(error.errno, end=' ')\n"
        "print(os.getuid(), os.geteuid())"
    )
    for user, uid in (("root", 0), ("sandbox", 1000)):
        result = await agent.run(sandbox, ["python3", "-c", program], user=user)
        assert result.stdout.decode() == f"{'22 ' * 9}{uid} {uid}\n", result.stderr
    copy = "cp $(readlink -f /usr/bin/python3) /tmp/p && chown 65536 /tmp/p && chmod 4755 /tmp/p"
    assert (await agent.run(sandbox, ["sh", "-c", copy], user="root")).code == 0
    result = await agent.run(sandbox, ["/tmp/p", "-c", program], user="sandbox")
    assert result.stdout.decode() == f"{'22 ' * 9}1000 65536\n", result.stderr
