"""The state that all parts of `AsyncSandbox` share."""

from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_client.aio.connection import Connection
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.watching import wait_for_start
from prism_client.hints import HintsMixin


class AsyncSandboxBase(HintsMixin):
    """A sandbox's identity and its last known record. `AsyncSandbox` sets the fields."""

    _reference: SandboxRef
    #: The connection to the sandbox's region.
    _connection: Connection
    #: The last known record of the sandbox, which may still be starting.
    _sandbox: pb.Sandbox
    #: The snapshot that the sandbox started from; None if unknown or from another region.
    _origin: snapshot_pb2.Snapshot | None

    @property
    def id(self) -> str:
        """Unique id, such as sb-0f3a5c."""
        return self._sandbox.id

    @property
    def name(self) -> str:
        """Name, unique among the sandboxes that exist."""
        return self._sandbox.name

    @property
    def region(self) -> str:
        """The sandbox's region, if you named one or the cluster chose a remote one; else empty."""
        return self._connection.region

    @property
    def has_history(self) -> bool:
        """Whether Prism records the sandbox's steps. This can be the default of its project."""
        return self._sandbox.spec.history.ToNanoseconds() > 0

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name} ({self.id})>"

    def __getstate__(self) -> tuple[dict[str, object], int]:
        # A worker must not get the error for a recovery that this program has handled.
        return vars(self), self._connection.recoveries.get(self.id, 0)

    def __setstate__(self, state: tuple[dict[str, object], int]) -> None:
        vars(self).update(state[0])
        if state[1] > self._connection.recoveries.get(self.id, 0):
            self._connection.recoveries[self.id] = state[1]

    async def _wait_for_start(self) -> None:
        self._sandbox = await wait_for_start(self._connection, self._sandbox)
