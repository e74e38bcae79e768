"""The secrets of the sandboxes on this node. They are only in memory, and never in the journal."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_contract.downloads import Mode, owned_downloads
from prism_contract.errors import WrongStateError

#: After a start of the agent, sandboxes wait this long for their secrets. By then, the agent
#: normally has a session with the leader, which sends them.
_WAIT_S: Final = 15.0


def placeholder(name: str) -> str:
    """Return the text that programs see instead of a secret. It is the same in all sandboxes."""
    return f"prism-secret-{name.rpartition('/')[2]}"


class SecretStore:
    """The values of the secrets that the leader has sent.

    Secrets are stored under the names in sandbox specs, which include the project. If a secret is
    meant for requests to hosts, the sandbox gets only a placeholder.
    """

    def __init__(self) -> None:
        self._values: dict[str, str] = {}
        #: The HTTP header in which each secret is sent to hosts, for secrets that specify one.
        self._headers: dict[str, str] = {}
        #: Called with the name of each secret that has changed.
        self.on_change: Callable[[str], None] = lambda _: None
        #: Set when there is a new value, and then replaced by a new event.
        self._changed = asyncio.Event()

    def put(self, name: str, value: str, header: str = "") -> None:
        """Store or replace the value of a secret. An empty value removes the secret.

        Args:
            name: Name of the secret.
            value: The secret's value.
            header: The HTTP header in which the secret is sent to hosts; see `HeaderSecret`.
        """
        self._values.pop(name, None)
        self._headers.pop(name, None)
        if value:
            self._values[name] = value
        if header:
            self._headers[name] = header
        self.on_change(name)
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait(self, spec: sandbox_pb2.SandboxSpec) -> None:
        """Wait until all secrets of a sandbox are here.

        Raises:
            WrongStateError: A secret is still missing after some seconds.
        """
        missing = self._first_missing(spec)
        if not missing:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_S):
                while missing := self._first_missing(spec):
                    await self._changed.wait()
        if missing:
            name = missing.rpartition("/")[2]
            raise WrongStateError(
                f"the node does not have the secret {name}: it has no contact with the leader, or "
                "the leader cannot decrypt it, as `prismctl info` says, or the cluster was "
                "restored from a backup without secrets; then store it again "
                f"with `prismctl secret create {name}`",
                reason="SECRET_MISSING",
                retry_after_s=1.0,
            )

    def _first_missing(self, spec: sandbox_pb2.SandboxSpec) -> str | None:
        return next(
            (use.name for use in spec.secrets if not use.hosts and use.name not in self._values),
            None,
        )

    def _value_for_sandbox(self, use: sandbox_pb2.SecretUse) -> str:
        return placeholder(use.name) if use.hosts else self._values[use.name]

    def header_secret(self, name: str) -> tuple[str, str]:
        """Return the value and the HTTP header of a secret; empty strings if they are unknown."""
        return self._values.get(name, ""), self._headers.get(name, "")

    def values(self, spec: sandbox_pb2.SandboxSpec) -> list[str]:
        """Return the values of a sandbox's secrets. Secrets that have not arrived are omitted."""
        return [self._values[use.name] for use in spec.secrets if use.name in self._values]

    def readable_values(self, spec: sandbox_pb2.SandboxSpec) -> list[str]:
        """Like `values`, without the secrets for hosts."""
        return [self._values[use.name] for use in self.readable(spec) if use.name in self._values]

    def readable(self, spec: sandbox_pb2.SandboxSpec) -> list[sandbox_pb2.SecretUse]:
        """Return the secrets whose values a sandbox can read, the longest value first."""
        uses = (use for use in spec.secrets if not use.hosts)
        return sorted(uses, key=lambda use: -len(self._values.get(use.name, "")))

    def environment(self, spec: sandbox_pb2.SandboxSpec) -> dict[str, str]:
        """Return the environment variables of a sandbox that have secrets. Call `wait` first."""
        return {use.env: self._value_for_sandbox(use) for use in spec.secrets if use.env}

    def files(self, spec: sandbox_pb2.SandboxSpec) -> list[tuple[str, str]]:
        """Return the paths and contents of a sandbox's files with secrets. Call `wait` first."""
        return [(use.path, self._value_for_sandbox(use)) for use in spec.secrets if use.path]


def download_mode(spec: sandbox_pb2.SandboxSpec) -> Mode:
    """Return how the downloads of a sandbox are served. Without a network, it can only replay."""
    if not spec.downloads:
        return Mode.DIRECT
    mode = owned_downloads(spec.downloads).mode
    has_network = spec.network.mode == sandbox_pb2.NETWORK_MODE_EGRESS
    return mode if has_network or mode is Mode.REPLAY else Mode.DIRECT
