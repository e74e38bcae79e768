"""A real `prismd` process, and the calls that tests make to it."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import grpc
import psutil
from google.protobuf.message_factory import GetMessageClass
from prism.access.v1 import access_pb2
from prism.cluster.v1 import cluster_pb2, join_pb2
from prism.direct.v1 import direct_pb2
from prism.history.v1 import history_pb2
from prism.image.v1 import image_pb2
from prism.node.v1 import node_group_pb2, node_pb2, node_pb2_grpc
from prism.project.v1 import project_pb2
from prism.region.v1 import region_pb2
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc
from prism.secret.v1 import secret_pb2
from prism.snapshot.v1 import snapshot_pb2
from prism.volume.v1 import volume_pb2

from prism_contract.rpc import tls
from prism_contract.rpc.status import RemoteError, from_rpc_error
from tests.rigs import forks
from tests.rigs.hosts import Host
from tests.rigs.ports import free_port
from tests.rigs.programs import ROOT, environment
from tests.rigs.waiting import WAIT_S, ExpiredWaitError, wait_for

#: Flags of a control node: with tokens, but without TLS; with an authority that it makes itself.
CLOSED: Final = "--insecure=false"
OWN_TLS: Final = "--join-secret=a-secret-that-all-control-nodes-have"
#: Workers of each control node, whatever the size of this machine. Its flags can override this.
_WORKERS: Final = os.environ.get("PRISM_TEST_WORKERS", "0")
STALE: Final = sandbox_pb2.CONSISTENCY_STALE
#: The methods of the API for clients, by their names.
_METHODS: Final = {
    method.name: method
    for file in (
        access_pb2,
        cluster_pb2,
        history_pb2,
        image_pb2,
        join_pb2,
        node_group_pb2,
        node_pb2,
        project_pb2,
        region_pb2,
        sandbox_pb2,
        secret_pb2,
        snapshot_pb2,
        volume_pb2,
        direct_pb2,
    )
    for service in file.DESCRIPTOR.services_by_name.values()
    if "Transfer" not in service.name and service.name != "DirectService"
    for method in service.methods
}


class ControlNode:
    """One `prismd`: its directory, its ports, and its process while it runs.

    The ports stay the same over restarts. `data` may be moved before the first start.

    It starts no agent. Most tests are not about access, so it has --insecure, unless its flags have
    `CLOSED` or a certificate. Then `call` uses the token of its machine, unless it gets other
    metadata.
    """

    #: Its own host. Only a node that was given to `move_to` has one.
    host: Host

    def __init__(self, directory: Path, name: str, flags: Sequence[str] = ()) -> None:
        self.name = name
        self.flags = tuple(flags)
        self.directory = directory
        #: The checkout whose code the node runs.
        self.code = ROOT
        #: The arguments with which Python runs it. A test replaces them to change a constant.
        self.program = ("-m", "prism_control.main")
        #: The file of a network namespace in which it runs.
        self.network = ""
        #: Further environment variables.
        self.variables: dict[str, str] = {}
        self.data = directory / "data"
        self.log_file = directory / "log"
        self.raft, self.api, self.metrics = (f"127.0.0.1:{free_port()}" for _ in range(3))
        self.process: forks.Process | None = None
        self._is_stopping = False
        self._channel: grpc.Channel | None = None
        directory.mkdir(parents=True, exist_ok=True)

    def move_to(self, host: Host) -> None:
        """Use the network, the disk and the clock of a host, and the usual ports there."""
        self.host = host
        self.network = host.network
        self.variables |= host.injector.environment
        self.data = host.disk / "data"
        self.raft, self.api, self.metrics = (f"{host.address}:{it}" for it in (4200, 8008, 9420))

    @property
    def address_flags(self) -> list[str]:
        """Flags for the name, the data directory and the addresses; every start uses them."""
        return [
            f"--name={self.name}",
            f"--data-dir={self.data}",
            f"--raft={self.raft}",
            f"--api={self.api}",
            f"--metrics={self.metrics}",
            "--agent=false",
            # Other commits, which benchmarks start, may lack the flag.
            *([f"--api-workers={_WORKERS}"] if self.code == ROOT else []),
            f"--insecure={not self.is_closed}",
        ]

    @property
    def is_closed(self) -> bool:
        """Whether calls need a token from the start."""
        return any(flag.startswith((CLOSED, "--tls-cert", "--join-")) for flag in self.flags)

    @property
    def token(self) -> str:
        """The token that a closed node has made for the operator of its machine."""
        return json.loads((self.data / "operator.json").read_text())["token"]

    # ── process ──

    def start(self, *flags: str) -> ControlNode:
        """Start the process with its own flags and these, without waiting until it is ready."""
        assert self.process is None, f"{self.name} runs"
        self._is_stopping = False
        self._close_channel()  # it may not know yet that the last process has ended
        arguments = [*self.program, *self.address_flags, *self.flags, *flags]
        with self.log_file.open("ab") as log:
            if self.code == ROOT:
                variables = environment() | self.variables
                self.process = forks.start(
                    "prismd", arguments, variables, log, cwd=ROOT, network=self.network
                )
            else:
                self.process = subprocess.Popen(
                    [sys.executable, *arguments],
                    env=environment(self.code),
                    cwd=self.code,
                    stdout=log,
                    stderr=log,
                    stdin=subprocess.DEVNULL,
                )
        return self

    @property
    def is_running(self) -> bool:
        """Whether the process has been started, and has not ended."""
        return self.process is not None and self.process.poll() is None

    @property
    def has_crashed(self) -> bool:
        """Whether the process has ended without `stop` or `kill`, and has not been waited for."""
        process = self.process
        return process is not None and process.poll() is not None and not self._is_stopping

    @property
    def is_frozen(self) -> bool:
        """Whether the process is stopped by SIGSTOP."""
        if self.process is None:
            return False
        return Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2][1] == "T"

    def workers(self) -> list[psutil.Process]:
        """Return the processes of --api-workers."""
        assert self.process is not None
        found = []
        for child in psutil.Process(self.process.pid).children():
            with suppress(psutil.Error):
                if any(it.endswith(".relay.worker") for it in child.cmdline()):
                    found.append(child)
        return found

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process."""
        assert self.process is not None
        self.process.send_signal(number)

    def stop(self, timeout_s: float = 30.0) -> int:
        """Stop the process with SIGTERM and return its exit status."""
        self._close_channel()  # else the server would wait for the connection to close
        self._is_stopping = True
        self.signal(signal.SIGTERM)
        return self.wait(timeout_s)

    def wait(self, timeout_s: float = WAIT_S) -> int:
        """Wait for the end of the process and return its exit status."""
        assert self.process is not None
        status = self.process.wait(timeout_s)
        self.process = None
        return status

    def kill(self) -> None:
        """Kill the process with SIGKILL, if it runs."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def close(self) -> None:
        """Kill the process and close the channel."""
        self.kill()
        self._close_channel()

    def _close_channel(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    # ── log, readiness and metrics ──

    @property
    def log(self) -> str:
        """All log output since the first start."""
        return self.log_file.read_text(errors="replace") if self.log_file.exists() else ""

    def get(self, path: str, timeout_s: float = WAIT_S) -> tuple[int, str]:
        """Return status and body of a GET on the metrics port; (0, error) without an answer."""
        try:
            with urllib.request.urlopen(
                f"http://{self.metrics}{path}", timeout=timeout_s
            ) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
        except OSError as error:
            return 0, str(error)

    def readyz(self) -> tuple[int, str]:
        """Like `get` for /readyz, but wait only briefly: the node may be frozen or cut off."""
        return self.get("/readyz", timeout_s=1)

    @property
    def is_ready_leader(self) -> bool:
        """Whether `readyz` says that the node is ready and leads."""
        status, text = self.readyz()
        return status == 200 and text.startswith(f"{self.name} leads")

    def wait_ready(self, timeout_s: float = WAIT_S) -> str:
        """Wait until /readyz answers 200 and all workers run. Return the text of /readyz."""
        text = self.wait_readyz(200, "", timeout_s)
        given = (it.partition("=")[2] for it in self.flags if it.startswith("--api-workers="))
        if self.code == ROOT and (count := int(next(given, _WORKERS))):
            wait_for("workers", lambda: self.metric("prism_api_workers") == count, timeout_s)
        return text

    def wait_readyz(self, status: int, pattern: str, timeout_s: float = WAIT_S) -> str:
        """Wait until /readyz answers this status and a text that matches the pattern."""

        def look() -> str | None:
            assert not self.has_crashed, f"{self.name} has ended:\n{self.log[-2000:]}"
            found, text = self.get("/readyz")
            return text if found == status and re.search(pattern, text) else None

        try:
            return wait_for(f"{self.name}: readyz {status} {pattern!r}", look, timeout_s)
        except ExpiredWaitError as error:
            raise ExpiredWaitError(f"{error}; it answers {self.get('/readyz')}") from None

    def metric(self, sample: str) -> float:
        """Return the value of a sample of /metrics, such as `prism_raft_term`; NaN if missing."""
        _, text = self.get("/metrics")
        found = re.search(rf"^{re.escape(sample)} (\S+)$", text, re.MULTILINE)
        return float(found[1]) if found else float("nan")

    @property
    def leads(self) -> bool:
        """Whether the node runs and reports itself as the leader."""
        return self.process is not None and self.metric("prism_raft_is_leader") == 1.0

    # ── API ──

    def open_channel(self, options: Sequence[tuple[str, Any]] = (), port: str = "") -> grpc.Channel:
        """Return a new channel to the API, or to another address, with TLS if the node uses it."""
        authorities = self.authorities
        if authorities is None:
            return grpc.insecure_channel(port or self.api, options=options)
        secured = (*options, tls.target_name_option(tls.PeerRole.CONTROL))
        credentials = grpc.ssl_channel_credentials(authorities.read_bytes())
        return grpc.secure_channel(port or self.api, credentials, options=secured)

    @property
    def authorities(self) -> Path | None:
        """The file with the authorities that the node trusts; None without TLS."""
        given = (flag.partition("=")[2] for flag in self.flags if flag.startswith("--tls-ca="))
        path = Path(next(given, self.data / "tls" / "ca.pem"))
        return path if path.exists() else None

    @property
    def agent_flags(self) -> tuple[str, ...]:
        """The flags with which one more agent joins, if the cluster has made its own authority."""
        if not any(flag.startswith("--join-secret=") for flag in self.flags):
            return ()
        return (f"--join-token={self.call('CreateJoinToken').secret}",)

    @property
    def channel(self) -> grpc.Channel:
        """The channel to the API, opened on first use."""
        if self._channel is None:
            self._channel = self.open_channel(
                (
                    ("grpc.enable_http_proxy", 0),
                    ("grpc.initial_reconnect_backoff_ms", 50),
                    # Despite its name, this is how long one attempt to connect may take.
                    ("grpc.min_reconnect_backoff_ms", 20_000),
                    ("grpc.max_reconnect_backoff_ms", 200),
                ),
            )
        return self._channel

    @property
    def sandboxes(self) -> sandbox_pb2_grpc.SandboxServiceStub:
        """A stub of the SandboxService."""
        return sandbox_pb2_grpc.SandboxServiceStub(self.channel)

    @property
    def nodes(self) -> node_pb2_grpc.NodeServiceStub:
        """A stub of the NodeService."""
        return node_pb2_grpc.NodeServiceStub(self.channel)

    def call(
        self, name: str, metadata: Any = (), /, timeout_s: float = WAIT_S, **fields: Any
    ) -> Any:
        """Call a method of the API with the fields of its request.

        Returns:
            The response, or the call if the method has a stream of responses.

        Raises:
            RemoteError: The call has failed. A stream raises gRPC's errors when it is read.
        """
        method = _METHODS[name]
        kind = self.channel.unary_stream if method.server_streaming else self.channel.unary_unary
        path = f"/{method.containing_service.full_name}/{name}"
        send = kind(path, response_deserializer=GetMessageClass(method.output_type).FromString)
        request = GetMessageClass(method.input_type)(**fields).SerializeToString()
        if metadata == () and self.is_closed:
            metadata = (("authorization", f"Bearer {self.token}"),)
        try:
            return send(request, timeout=timeout_s, metadata=metadata)
        except grpc.RpcError as error:
            raise from_rpc_error(error) from None

    def reason(self, name: str, metadata: Any = (), /, **fields: Any) -> str:
        """Like `call`, but wait for the end, and return why it has failed; "" if it has not."""
        try:
            answer = self.call(name, metadata, **fields)
        except RemoteError as error:
            return error.reason
        return reason_of_stream(answer) if _METHODS[name].server_streaming else ""

    def wait_for_nodes(self, count: int, metadata: Any = ()) -> None:
        """Wait until so many agents have registered. An agent serves before it has done so."""
        wait_for(f"{count} nodes", lambda: len(self.call("ListNodes", metadata).nodes) >= count)

    def wait_for_ready_nodes(self, *names: str) -> None:
        """Wait until the nodes with these names are READY. A node of that name may be LOST now."""

        def are_ready() -> bool:
            nodes = self.call("ListNodes", page_size=1000).nodes
            return {it.name for it in nodes if it.state == node_pb2.NODE_STATE_READY} >= {*names}

        wait_for(f"the nodes {', '.join(names)} are ready", are_ready)

    def take_lead(self) -> None:
        """Make this node the leader. A transfer fails while the node is behind, or too slow."""

        def leads() -> bool:
            if not self.leads:
                reason = self.reason("TransferLeadership", control_node=self.name)
                assert reason in ("", "NOT_READY", "TRANSFER_FAILED") or self.leads, reason
            return self.leads

        wait_for(f"{self.name} leads", leads)

    def cluster(self) -> cluster_pb2.Cluster:
        """Call GetCluster."""
        return self.call("GetCluster")

    def create(
        self,
        name: str = "",
        request_id: str = "",
        timeout_s: float = WAIT_S,
        env: dict[str, str] | None = None,
    ) -> sandbox_pb2.Sandbox:
        """Create a sandbox; without a request id, a new one is used."""
        request = sandbox_pb2.CreateSandboxRequest(
            request_id=request_id or str(uuid.uuid4()),
            name=name,
            spec=sandbox_pb2.SandboxSpec(env=env or {}),
        )
        return self.sandboxes.CreateSandbox(request, timeout=timeout_s)

    def list_all(
        self,
        consistency: sandbox_pb2.Consistency.ValueType = sandbox_pb2.CONSISTENCY_LINEARIZABLE,
    ) -> list[sandbox_pb2.Sandbox]:
        """Return all sandboxes, page by page."""
        found: list[sandbox_pb2.Sandbox] = []
        token = ""
        while True:
            page = self.sandboxes.ListSandboxes(
                sandbox_pb2.ListSandboxesRequest(
                    page_size=1000, page_token=token, consistency=consistency
                ),
                timeout=WAIT_S,
            )
            found += page.sandboxes
            token = page.next_page_token
            if not token:
                return found


@contextmanager
def logs_on_failure(*nodes: ControlNode) -> Iterator[None]:
    """Kill the nodes after the block; if it fails, print the ends of their logs."""
    try:
        yield
    except BaseException:
        for node in nodes:
            print(f"── log of {node.name} ──\n{node.log[-8000:]}", file=sys.stderr)
        raise
    finally:
        for node in nodes:
            node.close()


def reason_of_stream(call: Iterator[Any]) -> str:
    """Read a stream to its end, and return why it has failed; "" if it has not."""
    try:
        for _ in call:
            pass
    except grpc.RpcError as error:
        return from_rpc_error(error).reason
    return ""
