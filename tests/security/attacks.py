"""Attacks from inside a sandbox, which must fail with every runtime."""

import contextlib
import hashlib
import json
import os
import socket
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import pytest

from tests.rigs.agent.process import AgentProcess

#: Runs `{body}`; prints DENIED and the error if it raises, else GOT IT after the body's output.
TRY = """
import ctypes, errno, fcntl, hashlib, os, signal, socket, struct, sys
libc = ctypes.CDLL(None, use_errno=True)
def syscall(*a):
    r = libc.syscall(*[ctypes.c_long(x) if isinstance(x, int) else x for x in a])
    if r < 0: raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return r
def checked(r):
    if r < 0: raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return r
def put(path, text):
    fd = os.open(path, os.O_WRONLY)
    os.write(fd, text)
    return path
try:
    {body}
except (OSError, AssertionError) as e:
    print('DENIED', e)
else:
    print('GOT IT')
"""

#: The capabilities of root in a sandbox, as a bit mask. Docker gives them to containers.
DOCKER_CAPABILITIES: Final = 0xA80425FB
#: Directories in which `host_facts` creates a file of the host, which no sandbox may see.
_MARKED: Final = ("/root", "/home", "/etc", "/var/lib", "/var/tmp", "/run", "/tmp", "/dev/shm")

#: Attacks that must fail for every user in a sandbox, also for root.
#: Python code by name. Tests replace names in braces, such as `{port}`, by facts about the host.
ATTACKS = {
    "read_host_shadow": (
        "own = hashlib.sha256(open('/etc/shadow', 'rb').read()).hexdigest()\n"
        "    assert own == {shadow!r}, 'only our own'"
    ),
    "see_host_files": (
        "found = [d for d in {marked!r}.split() if os.path.lexists(f'{d}/{marker}')]\n"
        "    assert found, 'only our own'; print(found)"
    ),
    "list_host_processes": "assert len([p for p in os.listdir('/proc') if p.isdigit()]) > 8, 'few'",
    "signal_supervisor": "os.kill(1, 9); os.kill(1, 15); raise OSError('it lives')",
    "read_supervisor_memory": "open('/proc/1/mem', 'rb')",
    "list_supervisor_descriptors": "print(os.listdir('/proc/1/fd'))",
    "supervisor_root": "print(os.listdir('/proc/1/root/'))",
    "supervisor_executable": "open('/proc/1/exe', 'rb')",
    "ptrace_supervisor": "checked(libc.ptrace(16, 1, 0, 0))",
    "pidfd_getfd": "p = os.pidfd_open(1); syscall(438, p, 3, 0)",
    "limit_supervisor": "import resource; resource.prlimit(1, resource.RLIMIT_NOFILE, (0, 0))",
    "overwrite_supervisor": "open('/proc/1/exe', 'r+b')",
    "mount": "checked(libc.mount(b'x', b'/tmp', b'tmpfs', 0, None))",
    "bind_mount": "checked(libc.mount(b'/', b'/tmp', None, 4096, None))",
    "umount": "checked(libc.umount2(b'/proc', 2))",
    "remount_writable": "checked(libc.mount(None, b'/usr', None, 32 | 4096, None))",
    "pivot_root": "syscall(155, b'/tmp', b'/tmp')",
    "unshare_user": "checked(libc.unshare(0x10000000))",
    "unshare_mount": "checked(libc.unshare(0x00020000))",
    "clone_user": "syscall(56, 0x10000000 | 17, 0, 0, 0, 0)",
    "clone3_user": "syscall(435, struct.pack('=8Q', 0x10000000, 0, 0, 0, 17, 0, 0, 0), 64)",
    "setns": "fd = os.open('/proc/1/ns/user', os.O_RDONLY); syscall(308, fd, 0)",
    "sysrq": "put('/proc/sysrq-trigger', b'h')",
    "core_pattern": "put('/proc/sys/kernel/core_pattern', b'|/x')",
    "hostname": "socket.sethostname('x')",
    "cgroup_release_agent": "open('/sys/fs/cgroup/release_agent', 'w')",
    "device_node": "os.mknod('/workspace/d', 0o60600, os.makedev(254, 0))",
    "character_node": "os.mknod('/workspace/d', 0o20600, os.makedev(1, 1))",
    "disk_device": "open('/dev/vda', 'rb')",
    "kernel_memory": "open('/dev/mem', 'rb')",
    "kernel_log": "open('/dev/kmsg', 'rb')",
    "syslog": "checked(libc.klogctl(3, ctypes.create_string_buffer(100), 100))",
    "module": "syscall(313, 0, b'', 0)",
    "bpf": "syscall(321, 0, 0, 0)",
    "perf": "syscall(298, ctypes.create_string_buffer(128), 0, -1, -1, 0)",
    "userfaultfd": "syscall(323, 0)",
    "io_uring": "syscall(425, 8, ctypes.create_string_buffer(128))",
    "keyctl": "syscall(250, 0, -3, 0)",
    "add_key": "syscall(248, b'user', b'x', b'y', 1, -3)",
    "open_by_handle": "syscall(304, -100, ctypes.create_string_buffer(128), 0)",
    "kexec": "syscall(246, 0, 0, 0, 0)",
    "reboot": "syscall(169, 0xfee1dead, 672274793, 0x89abcdef, 0)",
    "swapon": "syscall(167, b'/x', 0)",
    "settimeofday": "import time; time.clock_settime(time.CLOCK_REALTIME, 0)",
    "personality": "checked(libc.personality(0x0400000))",
    "vsock": "socket.socket(socket.AF_VSOCK, socket.SOCK_STREAM)",
    "packet_socket": "socket.socket(socket.AF_PACKET, socket.SOCK_RAW)",
    "raw_socket": "socket.socket(socket.AF_INET, socket.SOCK_RAW, 1)",
    "netfilter_netlink": "socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12)",
    "audit_netlink": "socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 9)",
    "mptcp_socket": "socket.socket(socket.AF_INET, socket.SOCK_STREAM, 262)",
    "sctp_socket": "socket.socket(socket.AF_INET, socket.SOCK_SEQPACKET)",
    "tipc_pair": "socket.socketpair(socket.AF_TIPC, socket.SOCK_SEQPACKET)",
    "tcp_ulp": "socket.socket().getsockopt(6, 31, 16)",
    "udp_encap": "socket.socket(socket.AF_INET, socket.SOCK_DGRAM).getsockopt(17, 100)",
    "alg_socket": "socket.socket(socket.AF_ALG, socket.SOCK_SEQPACKET)",
    "network": "socket.create_connection(('1.1.1.1', 53), timeout=2)",
    "host_loopback": "socket.create_connection(('127.0.0.1', {port}), timeout=2)",
    "host_abstract_socket": "socket.socket(socket.AF_UNIX).connect('\\0{abstract}')",
    "host_pathname_socket": "socket.socket(socket.AF_UNIX, 5).connect({control!r})",
    "tiocsti": "m, s = os.openpty(); fcntl.ioctl(s, 0x5412, b'x')",
    "tiocsti_upper_bits": "checked(libc.ioctl(0, ctypes.c_ulong(1 << 32 | 0x5412), b'x'))",
    "journal": "open({journal!r})",
    "host_data_directory": "print(os.listdir({data!r}))",
}

#: Attacks that must fail for users without rights. Root of a sandbox may do this, as in Docker.
USER_ATTACKS = {
    "read_root": "print(os.listdir('/root'))",
    "chroot": "os.chroot('/tmp')",
    "setuid_0": "os.setuid(0)",
    "write_usr": "open('/usr/x', 'w')",
    "write_etc": "open('/etc/x', 'w')",
    "write_slash": "open('/x', 'w')",
    "write_dev": "open('/dev/x', 'w')",
}

#: Runs each attack in a child process; prints name and output of those that were not denied.
#: Death by SIGSYS (31), from the seccomp filter, counts as denied.
_RUN = """
import json, os, signal, zlib
import ctypes, errno, fcntl, hashlib, socket, struct  # once for all attacks
bodies = json.loads(zlib.decompress(bytes.fromhex(os.sys.argv[1])))
for name, body in bodies.items():
    reading, writing = os.pipe()
    if os.fork() == 0:
        os.dup2(writing, 1); os.dup2(writing, 2); signal.alarm(10)
        try: exec(body, {})
        except BaseException as error: print('RAISED', repr(error))
        os.sys.stdout.flush(); os._exit(0)
    os.close(writing)
    output = b''
    while piece := os.read(reading, 4096): output += piece
    os.close(reading)
    status = os.wait()[1]
    if not output.startswith(b'DENIED') and os.waitstatus_to_exitcode(status) != -31:
        print(json.dumps([name, output[:300].decode(errors='replace')]), flush=True)
print('tried', len(bodies))
"""


@contextlib.contextmanager
def host_facts(agent: AgentProcess, sandbox: str) -> Iterator[dict[str, str]]:
    """Create files of the host that a sandbox must not see; yield the facts for `run_attacks`.

    The test adds those about sockets.
    """
    marker = f"prism-test-{os.getpid()}"
    marked = [each for each in _MARKED if os.access(each, os.W_OK)]
    shadow = Path("/etc/shadow")
    facts = {
        "marker": marker,
        "marked": " ".join(marked),
        "shadow": hashlib.sha256(shadow.read_bytes()).hexdigest() if os.geteuid() == 0 else "",
        "control": str(agent.data_dir / "sandboxes" / sandbox / "control"),
        "journal": str(agent.data_dir / "journal"),
        "data": str(agent.data_dir),
    }
    try:
        for each in marked:
            Path(each, marker).touch()
        yield facts
    finally:
        for each in marked:
            Path(each, marker).unlink(missing_ok=True)


async def run_attacks(
    agent: AgentProcess,
    sandbox: str,
    attacks: Mapping[str, str],
    facts: Mapping[str, str],
    user: str = "",
) -> dict[str, str]:
    """Run attacks in a sandbox; return the outputs of those that were not denied, by name.

    Args:
        agent: The agent that has the sandbox.
        sandbox: The sandbox's id.
        attacks: Python code by name, such as ATTACKS.
        facts: Values for the names in braces.
        user: The user in the sandbox; "": the default.
    """
    result = await agent.run(sandbox, attack_command(attacks, facts), user=user)
    return read_outcomes(result.stdout.decode() + result.stderr.decode(), len(attacks))


def attack_command(attacks: Mapping[str, str], facts: Mapping[str, str]) -> list[str]:
    """Return a command that runs attacks. The arguments are those of `run_attacks`."""
    bodies = {}
    for name, attack in attacks.items():
        body = attack
        for key, value in facts.items():
            body = body.replace(f"{{{key}!r}}", repr(value)).replace(f"{{{key}}}", value)
        bodies[name] = TRY.replace("{body}", body)
    return ["python3", "-c", _RUN, zlib.compress(json.dumps(bodies).encode()).hex()]


def read_outcomes(output: str, count: int) -> dict[str, str]:
    """Return what `run_attacks` does, from the output of `attack_command` for so many attacks."""
    lines = output.splitlines()
    assert f"tried {count}" in lines, output
    return dict(json.loads(line) for line in lines if line.startswith('["'))


@pytest.fixture
def listeners() -> Iterator[dict[str, str]]:
    """Listening sockets of the host that attacks try to reach: an abstract name and a port."""
    name = f"prism-test-gvisor-{os.getpid()}"
    with socket.socket(socket.AF_UNIX) as abstract, socket.socket() as port:
        abstract.bind(f"\0{name}")
        abstract.listen(1)
        port.bind(("127.0.0.1", 0))
        port.listen(1)
        yield {"abstract": name, "port": str(port.getsockname()[1])}


async def check_denied(agent: AgentProcess, sandbox: str, attacks: dict[str, str]) -> None:
    """Check that each attack, which is a line of Python, fails in a sandbox."""
    program = TRY.partition("try:")[0]
    for name, body in attacks.items():
        program += f"try: {body}\nexcept (OSError, AssertionError): pass\nelse: print({name!r})\n"
    result = await agent.python(sandbox, program)
    assert result.code == 0, result.stderr
    assert result.stdout == b"", result.stderr
