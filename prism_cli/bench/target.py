"""The cluster that is measured, and the sandboxes that a run creates there."""

import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.terminal.errors import CliError
from prism_client.aio.operations.batches import delete_sandboxes
from prism_client.aio.operations.nodes import list_nodes
from prism_client.aio.options import SandboxOptions
from prism_client.aio.prism import AsyncPrism
from prism_client.aio.watching import list_sandboxes
from prism_client.config import ClientConfig
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run
from prism_client.sync.prism import Prism

LABEL: Final = "prism-bench"
_LOCAL: Final = ("127.", "[::1]", "localhost", "unix:")


class Target:
    """Connections to a cluster, and the sandboxes of this run.

    Attributes:
        labels: Labels of all sandboxes of this run.
        client: Calls the API directly, to measure the API without the rest of the SDK.
        prism: The synchronous SDK.
        async_prism: The asynchronous SDK. `prism_client.sync.event_loop.run` runs its calls.
    """

    def __init__(self, config: ClientConfig) -> None:
        self.labels = {LABEL: f"bench-{secrets.token_hex(4)}"}
        self.connect(config)

    def connect(self, config: ClientConfig) -> None:
        """Open new connections. The calls go to the first address that answers."""
        self.config = config
        self.client = Client(config)
        api = ",".join(config.addresses)
        timeout_s = config.timeout_s
        token = config.token or None
        project = config.project or None
        options: Any = {"token": token, "project": project, "region": config.region or None}
        self.prism = Prism(api, request_timeout=timeout_s, **options)
        self.async_prism = AsyncPrism(api, request_timeout=timeout_s, **options)

    def close(self) -> None:
        """Delete the sandboxes of this run, and close the connections."""
        self.remove_run()
        run(self.async_prism.close())
        self.prism.close()
        run(self.client.connection.close())

    @property
    def is_local(self) -> bool:
        """Whether the cluster seems to run on this machine."""
        return self.client.connection.address.startswith(_LOCAL)

    def runtimes(self) -> set[str]:
        """Return the runtimes that nodes offer now."""
        ready = (
            each for each in self.client.run(list_nodes) if each.state == node_pb2.NODE_STATE_READY
        )
        return {runtime.name for node in ready for runtime in node.runtimes if runtime.ready}

    def why_no_simulation(self) -> str | None:
        """Return why no node simulates sandboxes; None if one does."""
        if "fake" in self.runtimes():
            return None
        return "no node simulates sandboxes; start a prism-agent --runtime=fake"

    def why_no_code(self) -> str | None:
        """Return why no node can run code; None if one can."""
        if self.runtimes() - {"fake"}:
            return None
        return "no node has a runtime that can run code; start a prism-agent"

    def options(self, runtime: str) -> SandboxOptions:
        """Return the sandbox options of this run, with limits so small that hundreds fit."""
        if runtime == "fake":
            return {**self.usual_options(runtime), "cpu": 0.01, "memory": "16Mi", "disk": "1Mi"}
        # With less CPU time, the limit would slow the start.
        return {**self.usual_options(runtime), "cpu": 0.25, "memory": "32Mi", "disk": "8Mi"}

    def usual_options(self, runtime: str) -> SandboxOptions:
        """Like `options`, but with the default limits. Overrides a project's default history."""
        return {"runtime": runtime, "labels": self.labels, "history": 0}

    def list_ids(self) -> list[str]:
        """Return the ids of this run's sandboxes, with linearizable reads."""
        request = pb.ListSandboxesRequest(label_selector=self.labels)
        return [each.id for each in run(list_sandboxes(self.client.connection, request))[0]]

    def count_errors(self, acknowledged: Sequence[str], failed: int = 0) -> dict[str, int]:
        """Count the acknowledged sandboxes that are LOST, and the creates that made duplicates.

        Args:
            acknowledged: Ids of all sandboxes that the cluster has acknowledged in this workload.
            failed: Number of failed creates. Each of them may have created a sandbox.
        """
        self.change_leader()
        listed = self.list_ids()
        return {
            "LOST": len(set(acknowledged) - set(listed)),
            "DUPLICATED": max(0, len(listed) - len(acknowledged) - failed),
        }

    def remove_run(self) -> None:
        """Delete all sandboxes of this run, and wait until their nodes have removed them.

        Raises:
            CliError: Some sandboxes could not be deleted.
        """
        batch = delete_sandboxes(self.client.connection, self.list_ids(), wait=True)
        run(batch.send())
        for error in batch.failed.values():
            # NOT_FOUND means that an earlier delete by the workload has just completed.
            if error.reason != "NOT_FOUND":
                raise CliError(
                    f"some sandboxes of this run were not deleted ({error.message}); delete them: "
                    f"prismctl rm --label {LABEL}={self.labels[LABEL]}"
                )

    # ── Only for clusters that the benchmark has started ──

    def change_leader(self) -> None:
        """Make another control node the leader, before the results are checked."""

    def leader_memory_mb(self) -> float | None:
        """Return the resident memory of the leader's process, or None if it is not accessible."""
        return None


@contextmanager
def connect(config: ClientConfig) -> Iterator[Target]:
    """Connect to a cluster, and delete the sandboxes of the run at the end of the block."""
    target = Target(config)
    try:
        yield target
    finally:
        target.close()
