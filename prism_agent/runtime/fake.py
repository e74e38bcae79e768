"""A runtime without processes, to benchmark the control plane with thousands of sandboxes."""

from collections.abc import Sequence
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.devices.cdi import Edits
from prism_agent.devices.pool import NO_EDITS
from prism_agent.images.image import Image
from prism_agent.runtime.base import Probe, RunningSandbox, Usage
from prism_agent.storage.record import Record

MESSAGE: Final = "runs nothing: for benchmarks of the control plane only"


class FakeRuntime:
    """Reports each sandbox as started, but starts no processes. Execs fail with an explanation."""

    name = "fake"
    shares_locks = True

    async def probe(self, image: Image) -> Probe:
        """Return that the runtime is ready; it works on every machine."""
        del image
        return Probe(ready=True, message=MESSAGE, version="1")

    async def start(
        self,
        record: Record,
        spec: sandbox_pb2.SandboxSpec,
        image: Image,
        secrets: Sequence[tuple[str, str]] = (),
        devices: Edits = NO_EDITS,
    ) -> RunningSandbox:
        """Return a running sandbox without processes."""
        del record, spec, image, secrets, devices
        return RunningSandbox()

    def limit_cpu(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Do nothing."""

    def read_start_log(self, record: Record) -> str:
        """Return an empty text."""
        del record
        return ""

    async def adopt(self, record: Record) -> RunningSandbox | None:
        """Return a running sandbox: without processes it cannot have ended."""
        del record
        return RunningSandbox()

    async def pause(self, record: Record) -> None:
        """Do nothing."""

    async def resume(self, record: Record) -> None:
        """Do nothing."""

    async def resize(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Do nothing."""

    async def kill(self, record: Record) -> None:
        """Do nothing."""

    async def prepare_delete(self, record: Record) -> None:
        """Do nothing."""

    async def delete(self, record: Record) -> None:
        """Do nothing."""

    def usage(self, record: Record) -> Usage:
        """Return zero usage."""
        del record
        return Usage()

    def oom_kills(self, record: Record) -> int:
        """Return 0."""
        del record
        return 0

    async def sweep(self, keep: set[str]) -> list[str]:
        """Return an empty list."""
        del keep
        return []

    async def close(self) -> None:
        """Do nothing."""
