"""Creates the sandboxes of the OpenAI Agents SDK."""

import uuid
from typing import Final

from agents.sandbox.manifest import Manifest
from agents.sandbox.session import (
    BaseSandboxClient,
    Dependencies,
    Instrumentation,
    SandboxSession,
    SandboxSessionState,
)
from agents.sandbox.snapshot import SnapshotBase, SnapshotSpec, resolve_snapshot

from prism_client.aio.prism import AsyncPrism
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.integrations.openai_agents.session import PrismSandboxSession
from prism_client.integrations.openai_agents.state import (
    PrismSandboxClientOptions,
    PrismSandboxSessionState,
)
from prism_contract.causes import away_error, is_away
from prism_contract.errors import NotFoundError

#: A sandbox in one of these states cannot run again.
_ENDED_STATES: Final = ("FAILED", "LOST", "DELETING", "DELETED")


class PrismSandboxClient(BaseSandboxClient[PrismSandboxClientOptions]):
    """Runs the sandboxes of agents on a Prism cluster. Give it to `SandboxRunConfig`.

    Args:
        prism: The connection to the cluster, which the caller closes. Default: the connection that
            `AsyncSandbox.create` uses.
        instrumentation: Where the SDK sends events of the sessions.
        dependencies: Objects that the SDK gives to the sessions.
    """

    backend_id = "prism"
    supports_default_options = True

    def __init__(
        self,
        prism: AsyncPrism | None = None,
        *,
        instrumentation: Instrumentation | None = None,
        dependencies: Dependencies | None = None,
    ) -> None:
        self._prism = prism
        self._instrumentation = instrumentation or Instrumentation()
        self._dependencies = dependencies

    async def create(
        self,
        *,
        snapshot: SnapshotSpec | SnapshotBase | None = None,
        manifest: Manifest | None = None,
        options: PrismSandboxClientOptions | None = None,
    ) -> SandboxSession:
        """Create a sandbox, and return a session that is not started yet.

        Args:
            snapshot: Where the session stores its workspace when it stops. Default: nowhere.
            manifest: The files of the workspace, and its environment and users.
            options: The options of the sandbox.

        Raises:
            PrismError: The sandbox cannot start. No sandbox is left behind.
            ValueError: The manifest mounts a directory of this machine.
        """
        options = options or PrismSandboxClientOptions()
        manifest = self._validate_manifest_for_create(manifest or Manifest())
        _refuse_host_paths(manifest)
        session_id = uuid.uuid4()
        state = PrismSandboxSessionState(
            session_id=session_id,
            snapshot=resolve_snapshot(snapshot, str(session_id)),
            manifest=manifest,
            exposed_ports=options.exposed_ports,
            sandbox_id="",
            options=options,
        )
        return self._wrap(PrismSandboxSession(state, await self._create_sandbox(state)))

    async def resume(self, state: SandboxSessionState) -> SandboxSession:
        """Return a session that is not started yet, with the sandbox of an earlier session.

        If that sandbox does not exist any more, a new one gets the files of the snapshot.

        Raises:
            TypeError: The state belongs to another client.
            NodeUnreachableError: The node of the sandbox is lost, and may come back.
        """
        if not isinstance(state, PrismSandboxSessionState):
            raise TypeError(f"the state belongs to the client {state.type!r}, not to Prism")
        state.assert_path_grants_rebound()
        _refuse_host_paths(state.manifest)
        sandbox = await self._find_sandbox(state)
        is_preserved = sandbox is not None
        if sandbox is None:
            state.workspace_root_ready = False
            sandbox = await self._create_sandbox(state)
        session = PrismSandboxSession(state, sandbox)
        session._set_start_state_preserved(is_preserved)
        return self._wrap(session)

    async def delete(self, session: SandboxSession) -> SandboxSession:
        """End a session: delete its sandbox, or do what the option `on_exit` says."""
        if not isinstance(session._inner, PrismSandboxSession):
            raise TypeError("the session belongs to another client, not to Prism")
        await session._inner.shutdown()
        return session

    def deserialize_session_state(self, payload: dict[str, object]) -> SandboxSessionState:
        """Return the state from the JSON of `serialize_session_state`."""
        return self._deserialize_session_state_payload(payload, PrismSandboxSessionState)

    async def _create_sandbox(self, state: PrismSandboxSessionState) -> AsyncSandbox:
        create = AsyncSandbox.create if self._prism is None else self._prism.create
        sandbox = await create(state.options.image, **state.options.sandbox_options())
        state.sandbox_id = sandbox.id
        return sandbox

    async def _find_sandbox(self, state: PrismSandboxSessionState) -> AsyncSandbox | None:
        """Return the sandbox of an earlier session, if it can still be used."""
        if state.mount_authority_rebound:
            # The session must not reuse a sandbox with credentials that were revoked from its
            # mounts.
            return None
        connect = AsyncSandbox.connect if self._prism is None else self._prism.connect
        try:
            sandbox = await connect(state.sandbox_id)
            info = await sandbox.info()
        except NotFoundError:
            return None
        if info.state == "LOST" and is_away(info.state, info.reason):
            # A new sandbox would silently replace the workspace.
            raise away_error(sandbox.id, "LOST", info.reason)
        return None if info.state in _ENDED_STATES else sandbox

    def _wrap(self, session: PrismSandboxSession) -> SandboxSession:
        return self._wrap_session(session, instrumentation=self._instrumentation)


def _refuse_host_paths(manifest: Manifest) -> None:
    for grant in manifest.extra_path_grants:
        if grant.host_path is not None:
            raise ValueError(
                f"extra_path_grants: {grant.path} has a host_path, but a sandbox cannot mount "
                "directories of this machine; copy them with a LocalDir in the manifest"
            )
