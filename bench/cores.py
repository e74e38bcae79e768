"""Measures how the rate of single creates grows with workers and with endpoints. Needs root.

A small machine cannot show this directly. So each process of each `prismd` gets the same small CPU
quota, which imitates a core of its own. The load and the simulated agents get the rest.

python -m bench.cores --output cores.json
python bench/scale/plot.py cores.json docs/images/scale-cores.svg
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import psutil
from prism.sandbox.v1 import sandbox_pb2 as pb

from bench.clusters import LocalTarget, SimulatedAgents
from prism_agent.linux.cgroup_mounts import read_mounts
from prism_cli.bench.load import run_concurrently
from prism_client.aio.options import make_request
from prism_client.sync.event_loop import run
from prism_contract.rpc.channels import CHANNEL_OPTIONS, open_channel
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED, ControlNode
from tests.rigs.ports import free_port
from tests.rigs.proxies import start_proxy

#: A sixth of a core. The period is short, so that a process never waits long for its next turn.
QUOTA_US: Final = 2000
PERIOD_US: Final = 12_000
AGENTS: Final = 20
#: They divide evenly among one to four workers or control nodes.
CONNECTIONS: Final = 12
IN_FLIGHT: Final = 2400
#: On an imitated core, the burst takes so long that it would count as an overload, and be refused.
PRELUDE: Final = """
from prism_control.batching import admission
admission._BURST_S = float("inf")
"""
TIMEOUT_S: Final = 60.0
CREATE: Final = "/prism.sandbox.v1.SandboxService/CreateSandbox"


class Load(NamedTuple):
    """The number of creates, of the connections that share them, and of calls at a time."""

    creates: int
    connections: int
    in_flight: int


class Case(NamedTuple):
    """Where the creates arrive ("leader", "follower" or "haproxy"), and each node's workers."""

    endpoint: str
    workers: int


CASES: Final = (
    *(Case("leader", workers) for workers in (0, 1, 2, 4)),
    Case("follower", 0),
    *(Case("haproxy", workers) for workers in (0, 1)),
)


@contextlib.contextmanager
def limited(processes: list[psutil.Process]) -> Iterator[None]:
    """Give each process a cgroup with the quota, and put it back at the end."""
    mounts = read_mounts(Path("/proc/self/mountinfo").read_text(), "")
    is_v1 = "cpu" in mounts.v1
    root = mounts.v1["cpu"] if is_v1 else mounts.v2
    assert root is not None, "this machine has no cgroups"
    with contextlib.ExitStack() as stack:
        for process in processes:
            (group := root / f"prism-bench-{process.pid}").mkdir()
            stack.callback(group.rmdir)
            if is_v1:
                (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
                (group / "cpu.cfs_quota_us").write_text(str(QUOTA_US))
            else:
                (group / "cpu.max").write_text(f"{QUOTA_US} {PERIOD_US}")
            (group / "cgroup.procs").write_text(str(process.pid))
            stack.callback(_release, process, root)
        yield


def _release(process: psutil.Process, root: Path) -> None:
    with contextlib.suppress(ProcessLookupError):
        (root / "cgroup.procs").write_text(str(process.pid))


def _main_thread_s(process: psutil.Process) -> float:
    return int(Path(f"/proc/{process.pid}/schedstat").read_text().split()[0]) / 1e9


def _processes(node: ControlNode) -> list[psutil.Process]:
    """Return the main process of a control node, and then its workers."""
    assert node.process is not None
    return [psutil.Process(node.process.pid), *node.workers()]


@contextlib.contextmanager
def _endpoint(kind: str, cluster: Cluster, directory: Path) -> Iterator[str]:
    if kind != "haproxy":
        yield (cluster.leader() if kind == "leader" else cluster.followers()[0]).api
        return
    port = free_port()
    servers = "".join(f"  server {node.name} {node.api}\n" for node in cluster.nodes)
    timeouts = "".join(f"  timeout {it} 1m\n" for it in ("connect", "client", "server"))
    text = f"listen api\n  mode tcp\n  bind 127.0.0.1:{port}\n  balance leastconn\n"
    with start_proxy("haproxy", text + timeouts + servers, port, directory) as proxy:
        try:
            yield f"127.0.0.1:{port}"
        finally:
            proxy.kill()


async def _create(target: LocalTarget, address: str, load: Load) -> list[str]:
    """Create sandboxes with a call each, and return their ids. A failed call ends the run."""
    request = make_request("host", target.options("fake"))
    request.wait_until = pb.WAIT_UNTIL_READY
    metadata = (("authorization", f"Bearer {target.config.token}"),)
    options = (*CHANNEL_OPTIONS, ("grpc.use_local_subchannel_pool", 1))
    request_prefix = os.urandom(8).hex()
    ids: list[str] = []
    numbers = iter(range(load.creates))

    async def connect_and_create() -> None:
        async with open_channel(address, options=options) as channel:
            call = channel.unary_unary(CREATE, response_deserializer=pb.Sandbox.FromString)

            async def create(number: int) -> None:
                request.request_id = f"{request_prefix}-{number}"
                data = request.SerializeToString()
                sandbox = await call(data, timeout=TIMEOUT_S, metadata=metadata)
                assert sandbox.state == pb.SANDBOX_STATE_READY
                ids.append(sandbox.id)

            await run_concurrently(numbers, load.in_flight // load.connections, create)

    await asyncio.gather(*(connect_and_create() for _ in range(load.connections)))
    return ids


def measure(case: Case, load: Load, *, is_limited: bool) -> dict[str, float]:
    """Run one case in a new cluster."""
    with (
        tempfile.TemporaryDirectory() as directory,
        Cluster(
            Path(directory),
            3,
            CLOSED,
            f"--api-workers={case.workers}",
            prelude=PRELUDE if is_limited else "",
        ) as cluster,
        contextlib.closing(SimulatedAgents(cluster, AGENTS)) as agents,
        _endpoint(case.endpoint, cluster, Path(directory)) as address,
    ):
        agents.wait_connected()
        with contextlib.closing(LocalTarget(cluster, agents)) as target:
            run(_create(target, address, load._replace(creates=load.in_flight)))
            target.remove_run()
            leader, *workers = _processes(cluster.leader())
            everything = [it for node in cluster.nodes for it in _processes(node)]
            with limited(everything if is_limited else []):
                before_s = {it: _main_thread_s(it) for it in everything}
                began_s = time.perf_counter()
                ids = run(_create(target, address, load))
                took_s = time.perf_counter() - began_s
                used_s = {it: _main_thread_s(it) - before_s[it] for it in everything}
            memory = [it.memory_full_info().uss for it in workers]
            errors = target.count_errors(ids)
            assert not any(errors.values()), errors
    return {
        "created_per_s": load.creates / took_s,
        "leader_ms": 1e3 * used_s[leader] / load.creates,
        "leader_share": used_s[leader] / took_s * (PERIOD_US / QUOTA_US if is_limited else 1),
        "all_ms": 1e3 * sum(used_s.values()) / load.creates,
        "worker_mb": max(memory, default=0) / 1e6,
    }


def main() -> None:
    """Run all cases by turns, and print the medians."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--creates", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--connections", type=int, default=CONNECTIONS)
    parser.add_argument("--in-flight", type=int, default=IN_FLIGHT, help="calls at a time")
    parser.add_argument("--no-quota", action="store_true", help="for a machine with 16 cores")
    parser.add_argument("--output", type=Path, help="a file for the results, in JSON")
    flags = parser.parse_args()
    load = Load(flags.creates, flags.connections, flags.in_flight)
    rounds: dict[Case, list[dict[str, float]]] = {case: [] for case in CASES}
    for number in range(flags.rounds):
        for case, results in rounds.items():
            results.append(measure(case, load, is_limited=not flags.no_quota))
            figures = ", ".join(f"{key} {value:.3f}" for key, value in results[-1].items())
            print(f"round {number + 1}: {case.endpoint}, {case.workers}: {figures}", flush=True)
    samples = []
    print("endpoint  workers  creates/s [min-max]  ratio  leader ms  ratio")
    for case, results in rounds.items():
        medians = {key: statistics.median(it[key] for it in results) for key in results[0]}
        samples.append(case._asdict() | medians)
        rates = [it["created_per_s"] for it in results]
        ratios = {key: medians[key] / samples[0][key] for key in ("created_per_s", "leader_ms")}
        print(
            f"{case.endpoint:9} {case.workers:7}  {medians['created_per_s']:7.0f} "
            f"[{min(rates):.0f}-{max(rates):.0f}]  {ratios['created_per_s']:5.2f}  "
            f"{medians['leader_ms']:9.3f}  {ratios['leader_ms']:5.2f}"
        )
    if flags.output:
        flags.output.write_text(json.dumps({"benchmark": "cores", "samples": samples}, indent=1))


if __name__ == "__main__":
    main()
