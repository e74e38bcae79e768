"""Clients that create sandboxes all the time, to check that no write is lost or duplicated."""

import random
import threading
import uuid
from typing import Self

import grpc
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc

from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.waiting import WAIT_S, wait_for

_PAUSE_S = 0.01


class Load:
    """Two threads that create sandboxes through random running nodes during a `with` block.

    A thread repeats a failed request with the same request id until it is acknowledged.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stop = threading.Event()
        #: The sandbox id of each acknowledged request id.
        self._acknowledged: dict[str, str] = {}
        #: The status codes of all failures.
        self.codes: set[grpc.StatusCode] = set()
        self._threads = [threading.Thread(target=self._run) for _ in range(2)]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def wait_for_writes(self) -> None:
        """Wait until some more creates are acknowledged."""
        wanted = len(self._acknowledged) + 20
        wait_for("more writes", lambda: len(self._acknowledged) >= wanted)

    def check(self, node: ControlNode) -> None:
        """Check after the block that a node has all acknowledged sandboxes, and none twice."""
        rows = [row for row in node.list_all() if "request" in row.spec.labels]
        by_request = {row.spec.labels["request"]: row.id for row in rows}
        assert len(by_request) == len(rows)
        assert self._acknowledged.items() <= by_request.items()

    def _run(self) -> None:
        key = str(uuid.uuid4())
        while not self._stop.wait(_PAUSE_S):
            request = sandbox_pb2.CreateSandboxRequest(request_id=key)
            request.spec.labels["request"] = key
            try:
                with grpc.insecure_channel(random.choice(self._cluster.running).api) as channel:
                    stub = sandbox_pb2_grpc.SandboxServiceStub(channel)
                    self._acknowledged[key] = stub.CreateSandbox(request, timeout=WAIT_S).id
                key = str(uuid.uuid4())
            except grpc.RpcError as error:
                self.codes.add(error.code())
