"""Sets up TLS for a control node, and decides who may call its Raft port."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Final

from prism.cluster.v1 import join_pb2_grpc
from prism.raft.v1 import forward_pb2_grpc, raft_pb2_grpc

from prism_contract.errors import PermissionDeniedError
from prism_contract.rpc import tls
from prism_contract.rpc.tls import PeerRole
from prism_control.calls.leader_stream import ForwardServicer
from prism_control.driver.replica import Replica
from prism_control.node.authority_exchange import AuthorityExchange
from prism_control.node.own_authority import OwnAuthority
from prism_control.node.settings import NodeSettings
from prism_control.raft.types import Member
from prism_control.scaling.authority import NodeAuthority
from prism_control.storage.log import LogStore
from prism_control.storage.records import Identity
from prism_control.transport.service import RaftServicer
from prism_daemon_base.caller import ANONYMOUS, Caller
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
from prism_daemon_base.grpc_server.local_user import is_local_daemon
from prism_daemon_base.grpc_server.server import RpcServer
from prism_daemon_base.listening import own_host

logger = logging.getLogger(__name__)

_RAFT_SERVICE: Final = "/prism.raft."
_PEER: Final = Caller("(control node)")


class Security:
    """Enables TLS with the cluster's own certificate authority, unless flags override that.

    Args:
        settings: The flags.
        identity: The name and the host of this node.
        store: Knows whether this node belongs to a cluster.
        replica: The replicated state.
        confirm: Returns when the state has all writes that were acknowledged before.

    Attributes:
        signer: Signs the certificates of agents; None means that this node cannot.

    Raises:
        StartupError: The files of the authority cannot be read or written.
    """

    def __init__(
        self,
        settings: NodeSettings,
        identity: Identity,
        store: LogStore,
        replica: Replica,
        confirm: Callable[[], Awaitable[object]],
    ) -> None:
        self._replica = replica
        self._raft = settings.raft
        self._own: OwnAuthority | None = None
        self._exchange: AuthorityExchange | None = None
        self.signer = NodeAuthority(settings.authority_key) if settings.authority_key else None
        if settings.makes_authority:
            listen = (each.host for each in (settings.raft, settings.api) if not each.is_wildcard)
            if identity.cluster_id and not (settings.data_dir / "tls" / "authority.pem").exists():
                logger.warning(
                    "this control node makes an authority now, although it belongs to a cluster "
                    "already: if it ran with --insecure, --tls-cert or on loopback, and is to go "
                    "on like that, start it with the same flags as before"
                )
            hosts = (identity.host, identity.name, *listen, own_host())
            self._own = OwnAuthority(settings.data_dir, hosts)
            self.signer = NodeAuthority(self._own.file, is_own=True)
            self._exchange = AuthorityExchange(
                self._own,
                settings,
                lambda: bool(store.identity and store.identity.cluster_id),
                lambda: replica.machine,
                confirm,
            )

    @property
    def problem(self) -> str | None:
        """Why this node has no certificate of its cluster yet; None if nothing is wrong."""
        return None if self._exchange is None else self._exchange.problem

    def add_services(self, server: RpcServer, raft: RaftServicer, api: RpcServer) -> None:
        """Add the services of the Raft port to its server, after it is bound."""
        self._raft = server.address
        # Raft gets its own limiter, because unauthenticated clients can call the other services.
        register = raft_pb2_grpc.add_RaftServiceServicer_to_server
        server.add(register, raft, PeerRole.CONTROL, limiter=CallLimiter())
        server.add(
            forward_pb2_grpc.add_ForwardServiceServicer_to_server,
            ForwardServicer(api),
            PeerRole.CONTROL,
            limiter=CallLimiter(),
        )
        if self._exchange is not None:
            server.add(join_pb2_grpc.add_AuthorityServiceServicer_to_server, self._exchange)

    async def identify_peer(self, method: str, context: ServerCall) -> Caller:
        """Return who calls the Raft port. With TLS, the certificate was checked already.

        Raises:
            PermissionDeniedError: Another user of this machine calls, and there is no TLS.
        """
        if not method.startswith(_RAFT_SERVICE):
            return ANONYMOUS
        if tls.is_enabled() or not self._raft.is_loopback or is_local_daemon(context, self._raft):
            return _PEER
        raise PermissionDeniedError(
            "without TLS, all control nodes must run as the same user, or as root"
        )

    async def during(self, entering: Coroutine[None, None, None], me: Member) -> None:
        """Enter a cluster, and meanwhile ask its members for their authority."""
        async with asyncio.TaskGroup() as tasks:
            asking = self._exchange and tasks.create_task(self._exchange.run(me.raft_address))
            await entering
            if asking:
                asking.cancel()

    async def run(self, cluster_id: str) -> None:
        """Renew the certificate, and trust the authorities of other regions, until cancelled."""
        identity = tls.current_identity()
        if identity is None:
            return
        async with asyncio.TaskGroup() as tasks:
            if self._own is not None:
                tasks.create_task(self._own.keep_renewed())
            while True:
                others = (e for e in self._replica.machine.regions() if e.cluster_id != cluster_id)
                identity.trust_regions(b"".join(each.authority for each in others))
                await self._replica.changed.wait()
