"""A cluster with one node, and a gateway."""

import contextlib
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import psutil
import pytest
import pytest_asyncio

from prism_contract.limits import MIB
from tests import forks, needs
from tests.integration import harness
from tests.integration.agent.process import AgentProcess
from tests.integration.gateway.client import GatewayClient
from tests.ports import free_port


@pytest.fixture(scope="module")
def audit_logs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Directory with the audit logs of the control node and the agent."""
    return tmp_path_factory.mktemp("audit")


@pytest.fixture(scope="module")
def common_flags() -> tuple[str, ...]:
    """Flags for all daemons. Modules can replace this fixture."""
    return ()


@pytest.fixture(scope="module")
def cluster(
    tmp_path_factory: pytest.TempPathFactory, audit_logs: Path, common_flags: tuple[str, ...]
) -> Iterator[harness.Cluster]:
    needs.sandboxes.check()
    directory = tmp_path_factory.mktemp("cluster")
    with harness.cluster(directory, 1, f"--audit-log={audit_logs}/control", *common_flags) as made:
        yield made


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agent(
    cluster: harness.Cluster,
    tmp_path_factory: pytest.TempPathFactory,
    audit_logs: Path,
    common_flags: tuple[str, ...],
) -> AsyncIterator[None]:
    """A node for sandboxes."""
    api = ",".join(node.api for node in cluster.nodes)
    data = tmp_path_factory.mktemp("agent") / "data"
    audit = f"--audit-log={audit_logs}/agent"
    agent = AgentProcess(
        data, api, "--runtime=namespaces", "--on-exit=delete", audit, *common_flags
    )
    # The console shows a node with one slow write as a problem for a minute.
    patient = "from prism_agent.storage import disk_speed; disk_speed._SLOW_S = 600"
    agent.program = f"{patient}\n{agent.program}"
    await agent.start()
    cluster.leader().wait_for_nodes(1)
    yield
    await agent.end()


@pytest.fixture(scope="module")
def gateway(
    cluster: harness.Cluster, agent: None, common_flags: tuple[str, ...]
) -> Iterator[GatewayClient]:
    """A client of the gateway."""
    api = ",".join(node.api for node in cluster.nodes)
    with run_gateway(api, *common_flags) as client:
        yield client


def start_gateway(
    client: GatewayClient, api: str, *flags: str, token: str = "", prelude: str = ""
) -> forks.Process:
    """Start a gateway at the address of a client. `prelude` is Python code that runs before it."""
    program = f"{prelude}\nfrom prism_gateway.main import main; main()"
    flags = (f"--listen={client.address}", f"--api={api}", "--log-level=warning", *flags)
    environment = harness.environment() | ({"PRISM_TOKEN": token} if token else {})
    with open(2, "wb", closefd=False) as log:
        process = forks.start("prism-gateway", ["-c", program, *flags], environment, log)
    client.pid = process.pid
    return process


@contextlib.contextmanager
def run_gateway(
    api: str, *flags: str, token: str = "", prelude: str = ""
) -> Iterator[GatewayClient]:
    """Run a gateway for the duration of the context."""
    client = GatewayClient(f"127.0.0.1:{free_port()}")
    process = start_gateway(client, api, *flags, token=token, prelude=prelude)
    try:
        harness.wait_for("the gateway", client.is_ready)
        yield client
    finally:
        process.terminate()
        status = process.wait(harness.WAIT_S)
    assert status == 0


@contextlib.contextmanager
def watched(gateway: GatewayClient, memory_mib: float = 100) -> Iterator[None]:
    """Check that /healthz waits for under a second of CPU time, and that little memory is used."""
    process = psutil.Process(gateway.pid)
    seen = {"slowest_s": 0.0, "memory_mib": 0.0}
    before = process.memory_info().rss
    has_ended = threading.Event()

    def watch() -> None:
        while not has_ended.wait(0.02):
            begin_s = sum(process.cpu_times()[:2])
            assert gateway.request("GET", "/healthz").status == 200
            seen["slowest_s"] = max(seen["slowest_s"], sum(process.cpu_times()[:2]) - begin_s)
            grown = (process.memory_info().rss - before) / MIB
            seen["memory_mib"] = max(seen["memory_mib"], grown)

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
    assert seen["slowest_s"] < 1
    assert seen["memory_mib"] < memory_mib


def many_lists(size: int) -> bytes:
    """Return a JSON object with so many values that it takes seconds to read them."""
    return b'{"labels":[' + b"[]," * (size // 3) + b"[]]}"
