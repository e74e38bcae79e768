"""Keeps faults of the cluster away from models and scores (docs/adr/0235).

Frameworks catch exceptions in unexpected places, and a node reports a loss only once. So the first
fault is raised again in each later call, and where the framework lets it pass.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations import commands
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.rollouts import is_fault
from prism_client.aio.watching import READY, condition_of
from prism_client.errors import ClusterFaultError
from prism_contract.errors import PrismError
from prism_contract.reasons import REPEAT

#: The model can replace the program of a probe with one that never ends.
_PROBE_TIMEOUT_S: Final = 10


class FaultLatch:
    """Remembers the first fault of an episode.

    Frameworks ignore some errors, and Prism reports a loss only once. So later calls fail too.
    """

    def __init__(self) -> None:
        self.fault: PrismError | None = None

    def check(self) -> None:
        """Raise `ClusterFaultError` if there has been a fault."""
        if (fault := self.fault) is not None:
            message = f"a fault of the cluster has ended this episode: {fault.message}"
            metadata = fault.metadata | {"origin": "cluster", "retry": "recreate"}
            raise ClusterFaultError(message, reason=fault.reason, metadata=metadata) from fault

    @contextmanager
    def guard(self) -> Iterator[None]:
        """Raise `ClusterFaultError` for a fault in the block or before it. Other errors pass."""
        self.check()
        try:
            yield
        except PrismError as error:
            if self.fault is None and is_fault(error):
                self.fault = error
            self.check()
            raise

    async def probe(self, sandbox: SandboxRef) -> None:
        """Remember a fault of a sandbox that no call has noticed.

        A file call would miss that the processes are lost, because a stopped sandbox has its files.
        The image need not have the program: that error is no fault of the cluster.
        """
        with suppress(PrismError), self.guard():
            await commands.run(sandbox, ["true"], helper=True, timeout=_PROBE_TIMEOUT_S)


def is_in_recovery(sandbox: pb.Sandbox) -> bool:
    """Return whether a sandbox that has run is on its way to another node."""
    comes_back = sandbox.state != READY and condition_of(sandbox).retry == REPEAT
    return sandbox.spec.on_node_loss == pb.ON_NODE_LOSS_RESTORE and comes_back
