"""The supervisor's protocol. The supervisor is PID 1 of a namespace, and the test is its agent."""

import asyncio
import errno
import os
import resource
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import Event, Message, Request, State
from tests import needs
from tests.rigs.waiting import until
from tests.unit.agent.guest.supervisor.supervised import RING_BYTES, Supervised, output_of


@pytest.fixture
async def supervised(tmp_path: Path, program: Path) -> AsyncIterator[Supervised]:
    running = Supervised(tmp_path, program)
    await running.client.connect(running.socket_path)
    yield running
    assert running.end() == ""


async def test_invalid_requests_are_refused(tmp_path: Path, supervised: Supervised) -> None:
    await supervised.run(1, ["true"])
    # In this ring, a record of 64 KiB would overwrite its own beginning.
    small = supervised.rings[2] = Ring.create(tmp_path / "small.ring", 64 * 1024)
    spec = os.memfd_create("spec")
    os.write(spec, protocol.encode_spec("/", ["true"], {}))
    for message, descriptors, error in (
        (Message(Request.EXEC, 1), [spec, supervised.rings[1].fileno()], errno.EEXIST),
        (Message(Request.EXEC, 2), [spec, small.fileno()], errno.EBADMSG),
        (Message(Request.LIMITS, 0, 0, -1), [], errno.EINVAL),
        (Message(Request.LEASE, 0, -1), [], errno.EINVAL),
    ):
        supervised.client.send(message, descriptors)
        assert (await supervised.error()).a == error
    os.close(spec)


@pytest.mark.parametrize(("size", "disk_bytes"), [(0, 4096), (2000, 8192), (20_000, 36_864)])
async def test_little_output_needs_little_disk_space(
    supervised: Supervised, size: int, disk_bytes: int
) -> None:
    _, output = await supervised.run(1, ["head", "-c", str(size), "/dev/zero"])
    assert output == bytes(size)
    assert os.fstat(supervised.rings[1].fileno()).st_blocks * 512 <= disk_bytes + 4096


async def test_quiet_exec_needs_one_message_unless_it_is_slow(supervised: Supervised) -> None:
    supervised.start(1, ["sleep", "100"], protocol.EXEC_QUIET)
    await until(lambda: supervised.events)
    assert supervised.events[0].kind == Event.UPDATE
    for number in range(2, 50):  # on a busy machine, some are slow
        supervised.events.clear()
        ring = supervised.start(number, ["echo", "short"], protocol.EXEC_QUIET)
        await until(lambda: any(it.b == State.DRAINED for it in supervised.events))
        assert output_of(ring) == b"short\n"
        if len(supervised.events) == 1 and supervised.events[0].kind == Event.REMOVED:
            break
    supervised.client.send(Message(Request.SIGNAL, number, signal.SIGKILL))
    assert (await supervised.error()).a == errno.ENOENT


async def test_supervisor_finds_the_lowest_ports_on_which_programs_listen(
    supervised: Supervised,
) -> None:
    listen = """
import os, socket, time
servers = [socket.create_server(("127.0.0.1", 9000 - each)) for each in range(14)]
servers.append(socket.create_server(("::1", 80), family=socket.AF_INET6))
servers.append(socket.create_server(("::1", 9000), family=socket.AF_INET6))
connected = socket.create_connection(("127.0.0.1", 9000))
if not os.fork():
    time.sleep(60)
"""
    assert await supervised.client.find_ports() == []
    supervised.start(1, ["python3", "-c", listen])
    await supervised.wait(1, State.EXITED)
    assert await supervised.client.find_ports() == [80, *range(8987, 8998)]


async def test_a_list_waits_for_a_forked_shell_to_execute_its_program(
    supervised: Supervised,
) -> None:
    script = "{ i=0; while [ $i -lt 1000 ]; do i=$((i + 1)); done; exec sleep 600; } >&- 2>&- &"
    for number in range(1, 6):
        await supervised.run(3 * number, ["sh", "-c", script])
        ring = supervised.start(3 * number + 1, ["list"], protocol.EXEC_LIST)
        await supervised.wait(3 * number + 1, State.DRAINED)
        lines = [it.split() for it in output_of(ring).decode().splitlines() if it[0].isdigit()]
        assert len(lines) == number
        pid, _, _, argv = lines[-1]
        if bytes.fromhex(argv) != b"sleep\x00600\x00":
            # The list does not wait for a shell that has computed long, as on an emulated CPU.
            _, stat = await supervised.run(3 * number + 2, ["cat", f"/proc/{pid}/stat"])
            assert sum(map(int, stat.split()[13:15])) > 1, "CPU time, in ticks"


async def test_orphans_of_double_forks_are_reaped(supervised: Supervised) -> None:
    script = "for i in $(seq 200); do (sh -c 'exit 3' &) ; done; sleep 0.3"
    await supervised.run(1, ["sh", "-c", script])
    counting = "cat /proc/[0-9]*/stat | awk '$3 == \"Z\"' | wc -l"
    await supervised.run(2, ["sh", "-c", f"until [ $({counting}) = 0 ]; do :; done"])


async def test_overwriting_keeps_the_newest_complete_records(supervised: Supervised) -> None:
    ring = supervised.start(1, ["seq", "1", "200000"], flags=protocol.EXEC_OVERWRITE)
    header = await supervised.wait(1, State.DRAINED)
    assert header.tail > 0
    assert header.head - header.tail <= RING_BYTES
    everything = b"".join(b"%d\n" % i for i in range(1, 200_001))
    assert header.sequence == len(everything)
    kept = output_of(ring)
    assert len(kept) > RING_BYTES // 2
    assert everything.endswith(kept)


async def test_interactive_shells_end_after_the_programs_in_them(supervised: Supervised) -> None:
    """These shells ignore SIGTERM, and pass SIGHUP on to their jobs."""
    job = "trap 'sleep 0.3; echo saved; exit' TERM; echo up; while :; do sleep 0.02; done"
    shell = ["bash", "--norc", "-ic", 'sh -c "$0"; bash --norc', job]
    ring = supervised.start(1, shell, protocol.exec_terminal(24, 80))
    await supervised.wait_for_output(1, b"up")
    supervised.client.send(Message(Request.TERMINATE))
    assert await asyncio.to_thread(supervised.process.wait, 20) == 0
    assert ring.header().signal == signal.SIGHUP
    assert b"saved" in output_of(ring)


async def test_sandbox_ends_when_its_machine_shuts_down(supervised: Supervised) -> None:
    """Otherwise systemd waits 90 s for each supervisor, which as PID 1 ignores most signals."""
    ring = supervised.start(1, ["sleep", "60"])
    await supervised.wait(1, State.RUNNING)
    os.kill(supervised.pid(), signal.SIGTERM)
    assert await asyncio.to_thread(supervised.process.wait, 20) == 0
    assert ring.header().signal == signal.SIGTERM


async def test_exit_status_that_could_not_be_written_is_written_later(
    supervised: Supervised,
) -> None:
    needs.root.check()
    ring = supervised.start(1, ["sleep", "60"])
    await supervised.wait(1, State.RUNNING)
    pid = supervised.pid()
    unlimited = resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
    supervised.client.send(Message(Request.SIGNAL, 1, 9))
    await until(lambda: any(each.b & 0xFF == State.DRAINED for each in supervised.events))
    assert ring.header().state is State.RUNNING
    resource.prlimit(pid, resource.RLIMIT_FSIZE, unlimited)
    header = await supervised.wait(1, State.DRAINED)
    assert header.signal == 9
    assert header.killed


async def test_exec_does_not_run_if_its_ring_cannot_be_written(supervised: Supervised) -> None:
    needs.root.check()
    pid = supervised.pid()
    unlimited = resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
    supervised.start(1, ["mkdir", str(supervised.directory / "ran")])
    assert (await supervised.error()).a == errno.ENOSPC
    resource.prlimit(pid, resource.RLIMIT_FSIZE, unlimited)
    header, _ = await supervised.run(2, ["true"])
    assert header.exit_code == 0
    assert not (supervised.directory / "ran").exists()


async def test_signal_right_after_the_start_is_not_lost(supervised: Supervised) -> None:
    numbers = range(1, 41)
    for number in numbers:
        supervised.start(number, ["sleep", "60"])
        supervised.client.send(Message(Request.SIGNAL, number, 9))
    for number in numbers:
        assert (await supervised.wait(number, State.DRAINED)).signal == 9


async def test_output_held_back_by_the_rate_is_written_before_the_supervisor_exits(
    supervised: Supervised,
) -> None:
    supervised.client.send(Message(Request.LIMITS, 0, 0, 1024))
    script = "head -c 100000 /dev/zero; echo >&2; exec sleep 1000"
    ring = supervised.start(1, ["sh", "-c", script])
    await until(lambda: ring.header().sequence >= 64 * 1024)
    # Wait with another exec until the script executes sleep. Then it has written all its output.
    script = "until grep -qs '^sleep$' /proc/[0-9]*/comm; do :; done"
    supervised.start(2, ["sh", "-c", script])
    await supervised.wait(2, State.EXITED)
    supervised.client.send(Message(Request.TERMINATE))
    await asyncio.to_thread(supervised.process.wait, 20)
    assert ring.header().sequence == 100_001


async def test_output_of_an_ended_exec_is_written_before_the_supervisor_exits(
    supervised: Supervised,
) -> None:
    supervised.client.send(Message(Request.LIMITS, 0, 0, 1024))
    ring = supervised.start(1, ["head", "-c", "100000", "/dev/zero"])
    await supervised.wait(1, State.EXITED)
    supervised.client.send(Message(Request.TERMINATE))
    await asyncio.to_thread(supervised.process.wait, 20)
    assert ring.header().sequence == 100_000


@pytest.mark.parametrize("end", ["exit", "wait"])
async def test_stdout_leaves_some_of_the_rate_to_stderr(supervised: Supervised, end: str) -> None:
    supervised.client.send(Message(Request.LIMITS, 0, 0, 1 << 20))
    script = f"head -c 200000 /dev/zero; cat /dev/zero & echo x >&2; {end}"
    ring = supervised.start(1, ["sh", "-c", script], protocol.EXEC_OVERWRITE)
    await until(lambda: b"x" in output_of(ring) or ring.header().sequence > 5_000_000)
    assert ring.header().sequence <= 5_000_000


async def test_exec_leaves_some_of_the_rate_to_another_one(supervised: Supervised) -> None:
    supervised.client.send(Message(Request.LIMITS, 0, 0, 1 << 20))
    flood = supervised.start(1, ["cat", "/dev/zero"], protocol.EXEC_OVERWRITE)
    await until(lambda: flood.header().sequence > 120_000)
    ring = supervised.start(2, ["head", "-c", "40000", "/dev/zero"])
    await until(lambda: ring.header().state is State.DRAINED or flood.header().sequence > 5_000_000)
    assert ring.header().sequence == 40_000


async def test_exec_with_a_terminal_ends_although_a_background_process_keeps_writing(
    supervised: Supervised,
) -> None:
    flood = "trap '' HUP; cat /dev/zero & exec sleep 60"
    ring = supervised.start(1, ["sh", "-c", flood], protocol.exec_terminal(24, 80))
    await until(lambda: ring.header().head >= RING_BYTES - protocol.RECORD_BYTES)
    supervised.client.send(Message(Request.SIGNAL, 1, signal.SIGTERM, 1))
    # Allow one read at a time, so that the writer can usually refill the terminal.
    while (header := ring.header()).state < State.DRAINED:
        assert header.sequence < 4 * RING_BYTES
        supervised.changed.clear()
        supervised.client.send(
            Message(Request.WINDOW, 1, header.head + protocol.RECORD_BYTES + 4095)
        )
        supervised.client.send(Message(Request.WAIT, 1, header.head))
        await asyncio.wait_for(supervised.changed.wait(), 60)


async def test_programs_do_not_inherit_ignored_signals(tmp_path: Path, program: Path) -> None:
    """An agent ignores SIGHUP under nohup, and SIGINT as a background job of a script."""
    handler = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        running = Supervised(tmp_path, program)
    finally:
        signal.signal(signal.SIGHUP, handler)
    try:
        await running.client.connect(running.socket_path)
        header, _ = await running.run(1, ["sh", "-c", "kill -HUP $$"])
    finally:
        running.end()
    assert header.signal == signal.SIGHUP


async def test_pipes_that_end_at_a_full_window_are_reported_as_closed(
    supervised: Supervised,
) -> None:
    ring = supervised.start(1, ["sh", "-c", "head -c 200000 /dev/zero; exec sleep 60"])
    await until(lambda: ring.header().sequence == 200_000)
    supervised.client.send(Message(Request.WINDOW, 1, ring.header().head))
    supervised.client.send(Message(Request.SIGNAL, 1, signal.SIGKILL))
    await until(lambda: any(each.b == State.DRAINED for each in supervised.events))


async def test_program_gets_the_groups_of_both_its_user_and_its_request(
    tmp_path: Path, supervised: Supervised
) -> None:
    needs.root.check()
    groups = " ".join(map(str, range(1000, 1000 + 1 + 32 + 64)))
    ring = supervised.rings[1] = Ring.create(tmp_path / "1.ring", RING_BYTES)
    spec = os.memfd_create("spec")
    os.write(spec, protocol.encode_spec("/", ["id", "-G"], {}, f"1000 1000 {groups}"))
    supervised.client.send(Message(Request.EXEC, 1, 0, protocol.EXEC_USER), [spec, ring.fileno()])
    os.close(spec)
    await supervised.wait(1, State.DRAINED)
    assert output_of(ring).decode().strip() == groups


@pytest.mark.parametrize(("flags", "name"), [(0, b"sh\n"), (protocol.EXEC_TRY_BASH, b"bash\n")])
async def test_bash_gets_the_script_without_the_shell_that_would_choose_it(
    supervised: Supervised, flags: int, name: bytes
) -> None:
    ring = supervised.start(1, ["sh", "-c", "echo sh", "echo $0"], flags)
    await supervised.wait(1, State.DRAINED)
    assert output_of(ring) == name


async def test_background_output_does_not_overwrite_unread_output_of_an_ended_exec(
    tmp_path: Path, supervised: Supervised
) -> None:
    os.mkfifo(fifo := tmp_path / "go")
    script = f"echo own; (cat {fifo}; head -c {2 * RING_BYTES} /dev/zero) &"
    ring = supervised.start(1, ["sh", "-c", script], protocol.EXEC_KEEP_WINDOW)
    await supervised.wait(1, State.DRAINED)
    await asyncio.to_thread(fifo.write_bytes, b"")
    await until(lambda: ring.header().head >= RING_BYTES - protocol.RECORD_BYTES)
    await supervised.run(2, ["true"])
    assert output_of(ring).startswith(b"own\n")
    supervised.client.send(Message(Request.WINDOW, 1, protocol.OVERWRITE))
    await until(lambda: ring.header().sequence == 4 + 2 * RING_BYTES)
