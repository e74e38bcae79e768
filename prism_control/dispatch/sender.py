"""Sends assignments to agents, with the logins, volumes and secrets that the assignments need."""

import asyncio
import contextlib
import logging
from typing import Final

from prism.agent.v1 import agent_pb2

from prism_contract.errors import (
    WrongStateError,
)
from prism_contract.names import DEFAULT_PROJECT
from prism_control.batching.admission import AdmissionControl
from prism_control.dispatch.session import (
    LeaderContext,
    Session,
    Write,
    pause,
)
from prism_control.encoding.logs import set_stream
from prism_control.encoding.rows import (
    assignment_proto,
)
from prism_control.encoding.secret_cipher import SecretCipher, login_name
from prism_control.metrics import LeaderMetrics
from prism_control.scheduler.assignments import needs_spec
from prism_control.state.model import SandboxRow
from prism_control.state.secrets import RegistryLogin
from prism_daemon_base import tracing
from prism_daemon_base.token_bucket import TokenBucket

logger = logging.getLogger(__name__)

#: The sender does not pause between messages while the total for all agents stays below this rate.
_UNPACED_MESSAGES_PER_S: Final = 200.0
#: Size of the token bucket: messages that can leave without a pause after a quiet time.
_UNPACED_MESSAGES_BURST: Final = 64.0
#: Pause after a message of assignments, so that later ones share the next message.
_PAUSE_S: Final = 0.005
#: The pause when messages to the agent follow each other without a break.
_PAUSE_BUSY_S: Final = 0.04
#: Shorter waits are skipped. They are below the timer resolution of some event loops, where the
#: timeout would expire too early and the sender would spin.
_TIMER_RESOLUTION_S: Final = 0.0005


class Sender:
    """Writes to the sessions of all agents. The arguments are those of `Dispatcher`."""

    def __init__(
        self, metrics: LeaderMetrics, cipher: SecretCipher, admission: AdmissionControl
    ) -> None:
        self._admission = admission
        self._metrics = metrics
        self._cipher = cipher
        self._unpaced = TokenBucket(_UNPACED_MESSAGES_PER_S, _UNPACED_MESSAGES_BURST)

    async def run(self, context: LeaderContext, session: Session, write: Write) -> None:
        """Send the complete list of assignments first, and then each change.

        Credentials are sent before the assignments that may need them. The list of volumes is also
        sent first, so that the agent cannot have files of a volume that is newer than the list.
        """
        await self._admission.admit_assignments(session.agent.reported_count)
        await self._send_logins(context, session, write)
        await self._send_volumes(context, session, write, with_moves=False)
        *parts, last = session.agent.complete()
        for part in parts:
            await self._send_assignments(context, session, part, write)
        await self._send_assignments(context, session, last, write, complete=True)
        # Send moves only after the complete list, because the agent would delete the sandboxes that
        # a move has brought before that list.
        session.needs_volumes |= bool(context.machine.moves())
        loop = asyncio.get_running_loop()
        busy = False
        while session.error is None:
            await self._send_logins(context, session, write)
            await self._send_volumes(context, session, write)
            while session.changed_secrets:
                name = session.changed_secrets.pop()
                if context.machine.secret(name):
                    await self._send_secret(context, name, write)
                else:  # no sandbox used it any more, so the agent can forget it
                    session.secrets.discard(name)
                    removed = agent_pb2.SecretValue(name=name)
                    await write(agent_pb2.SessionResponse(secret=removed))
            # A notification during one of these writes has woken nobody.
            if session.error is not None or session.new_logins or session.needs_volumes:
                continue
            wait_s = session.send_at_s - loop.time()
            if wait_s > _TIMER_RESOLUTION_S:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait_s):
                        await session.wake.wait()
                continue
            session.send_at_s = 0.0
            assignments = session.agent.take()
            if assignments:
                await self._send_assignments(context, session, assignments, write)
                if not self._unpaced.take(loop.time()):
                    # Assignments that arrive during the pause share the next message. A message
                    # costs as much as tens of assignments.
                    await pause(session, _PAUSE_BUSY_S if busy else _PAUSE_S)
                    busy = True
            else:
                busy = False
                await session.wake.wait()

    async def _send_logins(self, context: LeaderContext, session: Session, write: Write) -> None:
        """Send the credentials for image registries that have changed.

        The cluster's credentials are always sent, together with the list of the projects that have
        their own credentials. The agent removes the credentials of all other projects.
        """
        machine = context.machine
        while session.new_logins:
            projects = session.new_logins
            session.new_logins = set()
            # Read once: there can be thousands, and they can change during a write.
            logins = machine.logins_by_project()
            cluster_logins = logins.pop("", [])
            owners = {
                project: project if project == DEFAULT_PROJECT else machine.image_owner(project)
                for project in logins
            }
            credentials = agent_pb2.RegistryCredentialsList(
                credentials=self._decrypted(cluster_logins), owners=owners.values()
            )
            await write(agent_pb2.SessionResponse(registry_credentials=credentials))
            for project in projects & logins.keys():
                project_credentials = agent_pb2.ProjectCredentials(
                    owner=owners[project], credentials=self._decrypted(logins[project])
                )
                await write(agent_pb2.SessionResponse(project_credentials=project_credentials))

    def _decrypted(self, logins: list[RegistryLogin]) -> list[agent_pb2.RegistryCredentials]:
        """Return credentials for an agent, without those that this member cannot decrypt."""
        credentials = []
        for login in logins:
            try:
                password = self._cipher.decrypt(login_name(login), login.password)
            except WrongStateError as error:
                logger.error("agents do not get the login for %s: %s", login.registry, error)
                continue
            credentials.append(
                agent_pb2.RegistryCredentials(
                    registry=login.registry, username=login.username, password=password
                )
            )
        return credentials

    async def _send_volumes(
        self, context: LeaderContext, session: Session, write: Write, *, with_moves: bool = True
    ) -> None:
        """Send the list of the node's volumes and moves if the agent must act on a change."""
        while session.needs_volumes:
            session.needs_volumes = False
            node_id = session.agent.node_id
            removed = session.removed_network_volumes
            session.removed_network_volumes = []
            volumes = context.machine.volumes()
            cancelled = session.cancelled_moves
            session.cancelled_moves = []
            moves = [
                it for it in context.machine.moves() if node_id in (it.source_id, it.target_id)
            ]
            moving = {name for move in moves for name in move.volumes}
            volume_list = agent_pb2.VolumeList(
                volume_ids=(it.id for it in volumes if it.node_id == node_id or it.name in moving),
                move_ids=(move.id for move in moves if with_moves),
                cancelled_move_ids=cancelled,
                network_volume_ids=(each.id for each in volumes if each.directory),
                removed_network_volume_ids=removed,
                index=context.machine.applied_index,
            )
            await write(agent_pb2.SessionResponse(volumes=volume_list))

    async def _send_assignments(
        self,
        context: LeaderContext,
        session: Session,
        assignments: list[SandboxRow],
        write: Write,
        *,
        complete: bool = False,
    ) -> None:
        """Send assignments, after the secrets that they need and the agent does not know."""
        for row in assignments:
            session.projects.add(row.project)
            for use in row.spec.secrets if needs_spec(row) else ():
                if use.name not in session.secrets:
                    session.secrets.add(use.name)
                    await self._send_secret(context, use.name, write)
        self._metrics.dispatch_size.observe(len(assignments))
        # The parts are filled in place, because protobuf encodes and parses a part to copy it.
        response = agent_pb2.SessionResponse()
        batch = response.assignments
        batch.term = context.term
        batch.complete = complete
        batch.index = context.machine.applied_index
        add = batch.assignments.add
        for row in assignments:
            proto = assignment_proto(row, into=add())
            if row.spec.history_ms:
                set_stream(proto, context.machine, row)
            if span := tracing.forget(row.id):
                batch.traces[row.id] = span
        await write(response)

    async def _send_secret(self, context: LeaderContext, name: str, write: Write) -> None:
        """Send the value of a secret, unless it was removed, has none, or cannot be decrypted."""
        secret = context.machine.secret(name)
        if secret is None or not secret.value:
            return
        try:
            text = self._cipher.decrypt(name, secret.value)
        except WrongStateError as error:
            logger.error("an agent does not get the secret %s: %s", name, error)
            return
        value = agent_pb2.SecretValue(name=name, value=text, header=secret.header)
        await write(agent_pb2.SessionResponse(secret=value))
