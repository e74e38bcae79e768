"""The tokens that a control node makes for its own machine: for its operator, and for its agent."""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import grpc.aio
from prism.cluster.v1 import join_pb2, join_pb2_grpc

from prism_contract import operator_file
from prism_contract.addresses import parse_address
from prism_contract.errors import PrismError
from prism_contract.operator_file import OperatorLogin
from prism_contract.rpc import tls
from prism_contract.rpc.status import from_rpc_error
from prism_contract.tokens import split_token, with_fingerprint
from prism_control.node.settings import SOCKET_NAME, NodeSettings
from prism_control.raft.types import Member
from prism_control.state.tokens import TokenTable
from prism_daemon_base import tokens
from prism_daemon_base.files import write_atomically

logger = logging.getLogger(__name__)

#: File in the data directory with a join token for one agent. It is empty without TLS.
AGENT_TOKEN_FILE: Final = "agent.token"  # noqa: S105
#: Pause after a failed attempt to store the tokens.
_RETRY_S: Final = 0.2
#: Timeout of the call that stores them.
_TIMEOUT_S: Final = 10.0
#: How often the member addresses in the operator's file are refreshed.
_UPDATE_S: Final = 1.0


class MachineTokens:
    """Creates the tokens at each start, and keeps the operator's file up to date.

    The operator's token stays the same, unless it was revoked, or the authority was replaced while
    this control node was stopped.

    Args:
        settings: The control node's command-line settings.
        me: This member.
        read_tokens: Returns the cluster's token table after a read barrier.
        members: Returns the API addresses of all members.

    Attributes:
        are_stored: Set when the tokens work, and are in their files.
    """

    def __init__(
        self,
        settings: NodeSettings,
        me: Member,
        read_tokens: Callable[[], Awaitable[TokenTable]],
        members: Callable[[], list[str]],
    ) -> None:
        self._settings = settings
        self._me = me
        self._read_tokens = read_tokens
        self._members = members
        self._file = settings.data_dir.absolute() / operator_file.FILE_NAME
        self._port = parse_address(me.api_address, "--api").port
        self.are_stored = asyncio.Event()

    async def run(self) -> None:
        """Do the work until cancelled."""
        token = ""
        reported = ""
        while True:
            try:
                if not self.are_stored.is_set():
                    token = await self._create()
                if token:
                    self._write(token)
                self.are_stored.set()
                await asyncio.sleep(_UPDATE_S)
            except (PrismError, OSError) as error:
                # A missing leader is already logged elsewhere.
                if str(error) != reported and getattr(error, "reason", "") != "NO_LEADER":
                    logger.warning("the tokens for this machine are not stored yet: %s", error)
                reported = str(error)
                await asyncio.sleep(_RETRY_S)

    async def _create(self) -> str:
        """Store both tokens, and return the operator's token; empty with --insecure."""
        settings = self._settings
        operator = ""
        agent = ""
        if not settings.insecure:
            table = await self._read_tokens()
            known = operator_file.read(self._file)
            if known is not None and split_token(known.token)[1] != tls.fingerprint():
                # Whoever had the previous CA key may also have this token.
                known = None
            is_valid = known is not None and bool(table.with_digest(tokens.digest(known.token)))
            operator = known.token if known and is_valid else tokens.create_token()
            agent = tokens.create_token() if tls.is_enabled() else ""
            digests = (
                tokens.digest(each) if each else b""
                for each in ("" if is_valid else operator, agent, settings.operator_token)
            )
            await self._store(*digests)
            # A token from --operator-token-file has no checksum, so a follower refuses it until the
            # follower's own state contains it.
            await self._read_tokens()
            self._write(operator)
            self._link()
            if not is_valid:
                logger.info(
                    "prismctl has the operator role for this user; the token is in %s", self._file
                )
        text = agent and with_fingerprint(agent, tls.fingerprint())
        write_atomically(settings.data_dir / AGENT_TOKEN_FILE, text.encode(), durable=False)
        return operator

    async def _store(self, operator: bytes, agent: bytes, configured: bytes) -> None:
        """Send digests to the leader, as a client of this control node's own socket."""
        request = join_pb2.SetMachineTokensRequest(
            control_node=self._me.name,
            operator_digest=operator,
            agent_digest=agent,
            given_digest=configured,
        )
        # The path of a socket is limited to 107 bytes. This path is short, wherever the data
        # directory is.
        directory = os.open(self._settings.data_dir, os.O_PATH | os.O_CLOEXEC)
        try:
            target = f"unix:/proc/self/fd/{directory}/{SOCKET_NAME}"
            async with grpc.aio.insecure_channel(target) as channel:
                stub = join_pb2_grpc.JoinServiceStub(channel)
                await stub.SetMachineTokens(request, timeout=_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error) from None
        finally:
            os.close(directory)

    def _write(self, token: str) -> None:
        own = [self._me.api_address]
        api = self._settings.api
        if api.is_wildcard or api.host == "localhost":
            own.append(f"127.0.0.1:{self._port}")
        login = OperatorLogin(with_fingerprint(token, tls.fingerprint()), own, self._members())
        if operator_file.read(self._file) != login:
            write_atomically(self._file, login.encode(), durable=True)

    def _link(self) -> None:
        """Let the clients of this user find the file. The user of a service may have no home."""
        links = operator_file.links_directory()
        with suppress(OSError):
            links.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            links.mkdir(exist_ok=True)
            link = links / f"{self._settings.api.host}-{self._port}"
            for old in (link, *(each for each in links.iterdir() if not each.exists())):
                old.unlink(missing_ok=True)
            link.symlink_to(self._file)
