"""Runs a supervisor as PID 1 of a PID namespace, with the test as its agent."""

import asyncio
import os
import socket
import subprocess
from pathlib import Path

from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.client import SupervisorClient
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.processes import find_supervisors, kill_supervisor
from prism_agent.guest.supervisor.protocol import Event, Message, Request, RingHeader, State
from prism_agent.paths import SUPERVISOR
from prism_agent.runtime.gvisor.bundle import SHARED, SUPERVISOR_INSIDE
from tests import needs
from tests.rigs.waiting import until

RING_BYTES = 256 * 1024
#: The leak check needs ptrace, which the supervisor forbids. The fuzzer counts descriptors instead.
_SANITISERS = {"ASAN_OPTIONS": "detect_leaks=0", "UBSAN_OPTIONS": "print_stacktrace=1"}
#: Runs a program as PID 1 of a PID namespace.
ISOLATED = (
    "unshare", "--pid", "--fork", "--kill-child", "--mount-proc",
    *(("--user", "--map-root-user") if needs.agent_rights.missing else ()),
)  # fmt: skip
#: The listening socket arrives as stdin and becomes descriptor 3. Its number in the test's process
#: could be one of those that have a fixed meaning for the supervisor, such as `CALLS_FD`.
_START = 'exec 2>>"$0" 3<&0 </dev/null; ip link set lo up; exec "$@"'
#: Creates /dev with the shared directory and the supervisor program in it, as in gVisor. The
#: supervisor unmounts both, and removes their mount points.
_MOUNT = f"""
mkdir "$0"
mount -t tmpfs dev "$0"
cd "$0"
cp -a /dev/null /dev/zero /dev/urandom /dev/fd .
mkdir pts {Path(SHARED).name}
mount -t devpts -o newinstance,ptmxmode=666 devpts pts
ln -s pts/ptmx ptmx
mount --bind "$1" {Path(SHARED).name}
touch {Path(SUPERVISOR_INSIDE).name}
mount --bind "$2" {Path(SUPERVISOR_INSIDE).name}
mount --move "$0" /dev
shift 2
cd /
exec "$@"
"""


class Supervised:
    """A running supervisor, and the execs that a test starts in it.

    Args:
        directory: For the socket, the rings and the log.
        program: The supervisor's program.
        listen_in: The shared directory, if execs are passed as files instead of descriptors.
    """

    def __init__(
        self, directory: Path, program: Path = SUPERVISOR, listen_in: Path | None = None
    ) -> None:
        needs.sandboxes.check()
        self.directory = directory
        self.tag = f"test-{os.getpid()}/{directory.name}"
        self.socket_path = directory / "control"
        self.events: list[Message] = []
        self.changed = asyncio.Event()
        self.rings: dict[int, Ring] = {}
        self.client = SupervisorClient(self._on_event, lambda: None)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        listener.bind(str(self.socket_path))
        listener.listen(4)
        mount: tuple[str, ...] = ()
        listen = "3"
        if listen_in is not None:
            mount = ("sh", "-ec", _MOUNT, str(directory / "dev"), str(listen_in), str(program))
            program = Path(SUPERVISOR_INSIDE)
            listen = SHARED
        self.log_path = directory / "supervisor.log"
        start = ("--net", "sh", "-c", _START, str(self.log_path), *mount)
        argv = [*ISOLATED, *start, str(program), "supervise", listen, "256", "0", self.tag]
        self.process = subprocess.Popen(
            argv, stdin=listener.fileno(), env={**os.environ, **_SANITISERS}
        )
        listener.close()

    def _on_event(self, message: Message) -> None:
        self.events.append(message)
        self.changed.set()

    def start(self, number: int, argv: list[str], flags: int = 0, timeout_ns: int = 0) -> Ring:
        ring = Ring.create(self.directory / f"{number}.ring", RING_BYTES)
        self.rings[number] = ring
        spec = os.memfd_create("spec")
        os.write(spec, protocol.encode_spec("/", argv, {"PATH": "/usr/bin:/bin"}))
        message = Message(Request.EXEC, number, timeout_ns, flags)
        self.client.send(message, [spec, ring.fileno()])
        os.close(spec)
        return ring

    async def wait(self, number: int, state: State) -> RingHeader:
        async with asyncio.timeout(100):
            while (header := self.rings[number].header()).state < state:
                self.changed.clear()
                await self.changed.wait()
        return header

    async def run(self, number: int, argv: list[str]) -> tuple[RingHeader, bytes]:
        ring = self.start(number, argv)
        header = await self.wait(number, State.DRAINED)
        return header, output_of(ring)

    async def wait_for_output(self, number: int, text: bytes) -> None:
        await until(lambda: text in output_of(self.rings[number]))

    async def error(self) -> Message:
        """Wait for an error, and forget all events so far."""
        async with asyncio.timeout(100):
            while not any(each.kind == Event.ERROR for each in self.events):
                self.changed.clear()
                await self.changed.wait()
        events = self.events
        self.events = []
        return next(each for each in events if each.kind == Event.ERROR)

    def pid(self) -> int:
        """Return the supervisor's pid on the host."""
        return next(pid for pid, its in find_supervisors(self.tag) if its == self.tag)

    def end(self) -> str:
        """Kill the supervisor, and return its stderr, where sanitisers report errors."""
        self.client.close()
        for ring in self.rings.values():
            ring.close()
        kill_supervisor(self.tag)
        self.process.wait()
        return self.log_path.read_text(errors="replace")


def output_of(ring: Ring, offset: int = 0) -> bytes:
    data = b""
    while True:
        outputs, offset = ring.read(offset)
        if not outputs:
            return data
        data += b"".join(each.data for each in outputs)
