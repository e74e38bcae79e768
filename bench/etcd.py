"""Compares the commits per second of Prism and of a three-node etcd on the same machine.

Needs Debian's etcd-server. The same client code writes to the leader of each cluster. An item is a
put in etcd, and in Prism a CreateSandbox of about the same size that waits for its commit. Both
take turns, so changes in the machine's speed affect the ratio little.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import shutil
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import grpc.aio
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.bench.figures import Round, latencies_ms
from prism_cli.bench.runner import Size, Workload
from prism_cli.bench.target import Target
from prism_cli.terminal.errors import CliError
from prism_client.failures import Deadline
from prism_client.sync.event_loop import run
from tests.rigs.ports import free_port

#: Number of writers, and items per call.
SHAPES = ((1, 1), (32, 1), (256, 1), (8, 100))
#: Each cluster writes for this time, twice.
TURN_S = 1.5
TURNS = 2
VALUE_BYTES = 200
TIMEOUT_S = 30.0

#: Writes a number of items in one call. Raises an error unless all are committed.
Write = Callable[[int], Awaitable[None]]


def load_stubs(directory: Path) -> tuple[Any, Any]:
    """Generate and import the gRPC code of etcd's API."""
    if "etcd_pb2" not in sys.modules:
        from grpc_tools import protoc  # `make test` imports this module, and lacks that package

        arguments = (f"-I{Path(__file__).parent}", f"--python_out={directory}")
        if protoc.main(["", *arguments, f"--grpc_python_out={directory}", "etcd.proto"]):
            raise CliError("etcd.proto cannot be compiled")
        sys.path.insert(0, str(directory))
    return importlib.import_module("etcd_pb2"), importlib.import_module("etcd_pb2_grpc")


@contextlib.contextmanager
def etcd_cluster(directory: Path) -> Iterator[list[str]]:
    """Run a three-node etcd cluster until the block ends. Yields the client addresses."""
    ports = [(free_port(), free_port()) for _ in range(3)]
    members = ",".join(f"e{i}=http://127.0.0.1:{peer}" for i, (_, peer) in enumerate(ports))
    processes = []
    try:
        for number, (client, peer) in enumerate(ports):
            mine = f"http://127.0.0.1:{client}"
            others = f"http://127.0.0.1:{peer}"
            argv = (
                "etcd",
                f"--name=e{number}",
                f"--data-dir={directory / f'e{number}'}",
                f"--listen-client-urls={mine}",
                f"--advertise-client-urls={mine}",
                f"--listen-peer-urls={others}",
                f"--initial-advertise-peer-urls={others}",
                f"--initial-cluster={members}",
                "--initial-cluster-state=new",
                "--log-level=error",
            )
            null = subprocess.DEVNULL
            processes.append(subprocess.Popen(argv, stdout=null, stderr=null))
        yield [f"127.0.0.1:{client}" for client, _ in ports]
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait()


async def etcd_leader(addresses: list[str], etcd: Any, stubs: Any) -> str:
    """Return the client address of etcd's leader."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            for address in addresses:
                async with grpc.aio.insecure_channel(address) as channel:
                    with contextlib.suppress(grpc.aio.AioRpcError):
                        status = await stubs.MaintenanceStub(channel).Status(
                            etcd.StatusRequest(), timeout=1.0
                        )
                        if status.leader and status.leader == status.header.member_id:
                            return address
            await asyncio.sleep(0.1)


def etcd_writer(stub: Any, etcd: Any) -> Write:
    """Return a function that puts new keys into etcd."""

    async def write(items: int) -> None:
        value = b"x" * VALUE_BYTES
        puts = [etcd.PutRequest(key=uuid.uuid4().bytes, value=value) for _ in range(items)]
        if items == 1:
            await stub.Put(puts[0], timeout=TIMEOUT_S)
        else:
            ops = [etcd.RequestOp(request_put=put) for put in puts]
            await stub.Txn(etcd.TxnRequest(success=ops), timeout=TIMEOUT_S)

    return write


def prism_writer(stub: Any, labels: dict[str, str]) -> Write:
    """Return a function that creates sandboxes."""
    spec = pb.SandboxSpec(labels={**labels, "filler": "x" * 40})

    async def write(items: int) -> None:
        requests = [pb.CreateSandboxRequest(spec=spec) for _ in range(items)]
        if items == 1:
            await stub.CreateSandbox(requests[0], timeout=TIMEOUT_S)
            return
        batch = pb.BatchCreateSandboxesRequest(requests=requests)
        answer = await stub.BatchCreateSandboxes(batch, timeout=TIMEOUT_S)
        if failed := [result.message for result in answer.results if result.code]:
            raise CliError(f"a create failed: {failed[0]}")

    return write


async def write_for(seconds: float, write: Write, writers: int, items: int) -> list[float]:
    """Write for some time, and return the latency of each call."""
    latencies: list[float] = []
    ends = time.perf_counter() + seconds

    async def writer() -> None:
        while (begun := time.perf_counter()) < ends:
            await write(items)
            latencies.append(time.perf_counter() - begun)

    async with asyncio.TaskGroup() as group:
        for _ in range(writers):
            group.create_task(writer())
    return latencies


def compare(writers: int, items: int) -> Callable[[Target, Size], Round]:
    """Return a workload with this number of writers and items per call."""

    async def measure(target: Target, directory: Path, addresses: list[str]) -> Round:
        etcd, stubs = load_stubs(directory)
        leader = await etcd_leader(addresses, etcd, stubs)
        link = await target.client.connection.connect(Deadline(TIMEOUT_S))
        took_s: dict[str, list[float]] = {"prism": [], "etcd": []}
        cpu_s = time.process_time()
        started = time.perf_counter()
        async with grpc.aio.insecure_channel(leader) as channel:
            writes = {
                "etcd": etcd_writer(stubs.KVStub(channel), etcd),
                "prism": prism_writer(link.stubs.sandboxes, target.labels),
            }
            for _ in range(TURNS):
                for name, write in writes.items():
                    took_s[name] += await write_for(TURN_S, write, writers, items)
        client_cpu = (time.process_time() - cpu_s) / (time.perf_counter() - started)
        figures = {"ratio": len(took_s["prism"]) / len(took_s["etcd"])}
        for name, each in took_s.items():
            figures[f"{name}_commits_per_s"] = len(each) * items / TURNS / TURN_S
            figures |= latencies_ms(each, f"{name}_")
        return Round(figures, client_cpu=client_cpu)

    def work(target: Target, _: Size) -> Round:
        with (
            tempfile.TemporaryDirectory() as name,
            etcd_cluster(Path(name)) as addresses,
        ):
            return run(measure(target, Path(name), addresses))

    return work


def why_not(_: Target) -> str:
    """Return why the comparison cannot run on this machine; "" if it can."""
    installed = shutil.which("etcd") is not None
    return "" if installed else "etcd is not installed; as root: apt-get install etcd-server"


def workload(writers: int, items: int) -> Workload:
    """Return the comparison with this number of writers and items per call."""
    return Workload(
        f"etcd-{writers}x{items}",
        f"commits beside a three-node etcd: {writers} at a time, {items} in each call",
        compare(writers, items),
        why_not=why_not,
    )


ETCD = tuple(workload(writers, items) for writers, items in SHAPES)
