"""The certificate of this agent: gets the first one with a join token, and renews it.

See docs/adr/0122.
"""

import asyncio
import logging
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import grpc.aio
from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prism.cluster.v1 import join_pb2, join_pb2_grpc

from prism_agent.cluster.session import Session
from prism_agent.node.settings import Settings
from prism_agent.storage.directory import DataDirectory
from prism_contract.errors import PrismError, StartupError
from prism_contract.rpc import tls, trust
from prism_contract.rpc.channels import open_channel, open_without_client_certificate
from prism_contract.rpc.status import from_rpc_error
from prism_contract.rpc.tls import CertificateFiles, PeerRole
from prism_contract.text_files import TextFileError, read_text
from prism_contract.tokens import split_token
from prism_daemon_base.certificates import RENEW_S, create_request
from prism_daemon_base.files import write_atomically
from prism_daemon_base.settings import check_join_token

logger = logging.getLogger(__name__)

#: Time between two attempts to join, and between two checks of the certificate and the token.
_POLL_INTERVAL_S: Final = 1.0
#: A renewal is repeated after a tenth of the remaining validity, and at the latest after this time.
_RENEW_RETRY_MAX_S: Final = 3600.0
#: Timeout of a call that asks a control node for a certificate.
_TIMEOUT_S: Final = 10.0
#: Time to fetch the certificate authority from one control node.
_CONNECT_TIMEOUT_S: Final = 3.0
#: Errors that are not retried, because the same token would get the same answer.
_PERMANENT_REASONS: Final = ("UNAUTHENTICATED", "ALREADY_EXISTS", "WRONG_STATE", "INVALID_ARGUMENT")


class AgentCertificate:
    """The agent's certificate: in the files that the flags name, or else in `tls` of --data-dir.

    Args:
        settings: The settings, with the name of the node.
        data: The data directory, which knows the cluster of the node.
    """

    def __init__(self, settings: Settings, data: DataDirectory) -> None:
        self._data = data
        self._settings = settings
        self._directory = settings.data_dir / "tls"
        # One file has both the key and the certificate, so that they always match.
        self._file = self._directory / "agent.pem"
        path = str(self._file)
        self._files = settings.tls_files or CertificateFiles(
            path, path, str(self._directory / "ca.pem")
        )

    async def obtain(self) -> None:
        """Enable TLS if the agent has a certificate or a join token. This can wait for the cluster.

        Raises:
            StartupError: The cluster refuses the token, or the certificate has expired.
        """
        if self._settings.tls_files is not None or self._settings.insecure:
            return
        has_joined = self._file.exists()
        token = self._token()
        if token is None and self._settings.join_token_file and not has_joined:
            logger.info("waiting until a control node writes %s", self._settings.join_token_file)
            while (token := self._token()) is None:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        if token == "" or (token is None and not has_joined):
            return
        try:
            tls.set_identity(PeerRole.AGENT, self._files)
        except StartupError as error:
            if token is None:
                raise StartupError(
                    f"{error.message}; to get a new one, add the PRISM_JOIN_TOKEN that `prismctl "
                    "invite agent` prints"
                ) from None
            if has_joined:
                logger.warning("asking for a new certificate: %s", error.message)
        if token is not None and not self._matches_token(token):
            await self._join(token)

    def _token(self) -> str | None:
        """Return the join token: empty if the cluster uses no TLS, None if the node has none."""
        if self._settings.join_token or self._settings.join_token_file is None:
            return self._settings.join_token or None
        try:
            text = read_text(self._settings.join_token_file)
            return check_join_token(text, "--join-token-file")
        except FileNotFoundError:
            return None
        except (OSError, TextFileError) as error:
            raise StartupError(f"--join-token-file: {error}") from None

    def _matches_token(self, token: str) -> bool:
        """Return whether the current certificate is for this node and for the token's cluster."""
        certificate = tls.current_certificate()
        name = self._settings.name
        return (
            certificate is not None
            and certificate.fingerprint == split_token(token)[1]
            and f"{name}.{PeerRole.AGENT.certified_name}" in certificate.names
        )

    async def _join(self, token: str) -> None:
        """Get a certificate from the first control node that answers.

        Raises:
            StartupError: The cluster refuses, or no control node is known.
        """
        if not self._settings.control:
            raise StartupError("--join-token-file: needs --control")
        key, signing_request = create_request()
        request = join_pb2.JoinAgentRequest(
            token=token,
            name=self._settings.name,
            request=signing_request,
            cluster_id=self._data.state.cluster_id,
        )
        logged: set[str] = set()
        while True:
            for address in self._settings.control:
                try:
                    answer = await _request_join(address, request)
                except (OSError, PrismError) as error:
                    if getattr(error, "reason", "") in _PERMANENT_REASONS:
                        raise StartupError(f"cannot join: {error}") from None
                    if getattr(error, "reason", "") == "UNIMPLEMENTED":
                        raise StartupError(
                            f"--control: {address} is not the API port, which is usually 8008"
                        ) from None
                    if (text := f"{address}: {str(error) or 'timed out'}") not in logged:
                        logged.add(text)
                        logger.warning("cannot join yet: %s", text)
                    continue
                try:
                    self._directory.mkdir(mode=0o700, exist_ok=True)
                    write_atomically(Path(self._files.authorities), answer.authorities, True)
                    self._store(key, answer.certificate)
                except OSError as error:
                    raise StartupError(f"--data-dir: {error}") from None
                logger.info("got a certificate from %s", address)
                return
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _store(self, key: bytes, certificate: bytes) -> None:
        files = self._files
        contents = {files.key: key}
        contents[files.certificate] = certificate + contents.get(files.certificate, b"")
        for path, content in contents.items():
            write_atomically(Path(path), content, durable=True)
        if (identity := tls.current_identity()) is None:
            tls.set_identity(PeerRole.AGENT, files)
        else:
            identity.reload()

    async def keep(self, session: Session) -> None:
        """Renew the certificate before it expires, and rejoin with a new token. Runs forever."""
        # The agent must not undo its removal with a token that it already had as a member.
        used_token: str | None = None
        next_renewal_s = 0.0
        while tls.is_enabled():
            remaining_s = (tls.expire_time_s() or 0.0) - time.time()
            if (
                remaining_s <= RENEW_S
                and session.connected_to
                and time.monotonic() >= next_renewal_s
            ):
                await self._renew(session.connected_to, remaining_s)
                next_renewal_s = time.monotonic() + min(_RENEW_RETRY_MAX_S, remaining_s / 10)
            token = None
            with suppress(PrismError):  # a control node may be writing the file
                token = self._token()
            if token and token != used_token and self._settings.tls_files is None:
                if session.is_locked_out or not self._matches_token(token):
                    try:
                        # With a timeout: the token's cluster may be gone, and the file may get a
                        # new token.
                        async with asyncio.timeout(2 * _TIMEOUT_S):
                            await self._join(token)
                    except TimeoutError:
                        continue
                    except PrismError as error:
                        logger.warning("%s", error.message)
                    used_token = token
                elif session.connected_to:
                    used_token = token
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _renew(self, address: str, remaining_s: float) -> None:
        key, request = create_request()
        try:
            async with open_channel(address) as channel:
                answer = await agent_pb2_grpc.AgentGatewayStub(channel).RenewCertificate(
                    agent_pb2.RenewCertificateRequest(request=request), timeout=_TIMEOUT_S
                )
            self._store(key, answer.certificate)
        except (grpc.aio.AioRpcError, OSError) as error:
            why = from_rpc_error(error) if isinstance(error, grpc.aio.AioRpcError) else error
            days = remaining_s / 86400
            logger.warning("the certificate expires in %.1f days: cannot renew it: %s", days, why)
        else:
            logger.info("the certificate of this node was renewed")


async def _request_join(
    address: str, request: join_pb2.JoinAgentRequest
) -> join_pb2.JoinAgentResponse:
    """Verify a control node with the token's fingerprint, and then send it the join token."""
    async with asyncio.timeout(_CONNECT_TIMEOUT_S):
        authority = await trust.fetch_authority(address, split_token(request.token)[1])
    async with open_without_client_certificate(address, authority) as channel:
        stub: join_pb2_grpc.JoinServiceAsyncStub = join_pb2_grpc.JoinServiceStub(channel)
        try:
            return await stub.JoinAgent(request, timeout=_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error) from None
