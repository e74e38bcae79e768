"""The JSON that the Agents SDK stores: the options of a sandbox, and the state of a session."""

from typing import Literal, cast

from agents.sandbox.session import BaseSandboxClientOptions, SandboxSessionState
from pydantic import ConfigDict

from prism_client.aio.options import SandboxOptions


class PrismSandboxClientOptions(BaseSandboxClientOptions):
    """The options of new sandboxes. All have defaults.

    Attributes:
        image: Image of the root file system, such as "python:3.12-slim". "host" uses the node's own
            system directories.
        exposed_ports: Ports that `session.resolve_exposed_port` makes available on the loopback
            address of this machine.
        on_exit: What happens to the sandbox at the end of the session. "delete" deletes it. "stop"
            ends its processes and keeps its files; "pause" also keeps its processes and their
            memory. `PrismSandboxClient.resume` then continues with it, and the cluster deletes it
            only at its `ttl` or `idle_timeout`.

    The other options are described in `prism_client.SandboxOptions`.
    """

    model_config = ConfigDict(extra="forbid")

    type: Literal["prism"] = "prism"
    image: str = "host"
    cpu: float | str | None = None
    memory: int | str | None = None
    disk: int | str | None = None
    processes: int | None = None
    env: dict[str, str] | None = None
    labels: dict[str, str] | None = None
    ttl: float | str | None = None
    idle_timeout: float | str | None = None
    allow: tuple[str, ...] = ()
    allow_dns: tuple[str, ...] = ()
    runtime: str = ""
    node_selector: dict[str, str] | None = None
    priority: int = 0
    history: float | str | None = None
    model: str = ""
    exposed_ports: tuple[int, ...] = ()
    on_exit: Literal["delete", "stop", "pause"] = "delete"

    def sandbox_options(self) -> SandboxOptions:
        """Return the options for `AsyncSandbox.create`."""
        given = self.model_dump(exclude_none=True)
        names = SandboxOptions.__annotations__
        return cast("SandboxOptions", {name: given[name] for name in given if name in names})


class PrismSandboxSessionState(SandboxSessionState):
    """The state that is needed to resume a session, also in another process.

    Attributes:
        sandbox_id: Id of the sandbox.
        options: The options that the sandbox was created with, to create a replacement.
    """

    type: Literal["prism"] = "prism"
    sandbox_id: str
    options: PrismSandboxClientOptions
