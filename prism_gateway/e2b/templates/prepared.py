"""Checkpoints of templates: snapshots in which the start command already runs.

The first sandbox of a template creates the checkpoint, if its runtime can save programs. Later
sandboxes start from the checkpoint.
"""

import hashlib
import logging
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.images import save_snapshot
from prism_client.aio.operations.lifecycle import start_sandbox
from prism_client.aio.sandbox import AsyncSandbox, reference_of
from prism_client.aio.watching import wait_for_start
from prism_client.arguments import to_duration
from prism_contract.errors import PrismError
from prism_contract.image_names import PREPARED
from prism_gateway.cluster import for_client
from prism_gateway.e2b.templates.programs import TemplateSettings
from prism_gateway.e2b.users import add_user

logger = logging.getLogger(__name__)

#: The snapshot is a cache with this TTL, so a template that is replaced or removed leaves no
#: snapshot behind.
_SNAPSHOT_TTL_S: Final = 86_400
#: TTL of the sandbox from which the snapshot is taken, in case the gateway does not delete it.
_SOURCE_TTL_S: Final = 600


def prepared_name(program: TemplateSettings, spec: pb.SandboxSpec) -> str:
    """Return the name of the snapshot for the sandboxes with a spec; empty if they get none."""
    if not program.has_start or spec.volumes:
        return ""
    machine = pb.SandboxSpec(limits=spec.limits, network=spec.network, model=spec.model)
    content = program.digest.encode() + machine.SerializeToString(deterministic=True)
    return PREPARED + hashlib.sha256(content).hexdigest()[:32]


async def prepare(
    connection: Connection, program: TemplateSettings, first: pb.Sandbox, name: str
) -> None:
    """Take the snapshot, if that is possible. The client has not received `first` yet.

    Args:
        connection: The client's connection to the region of the sandbox.
        program: The program, which is ready in `first`.
        first: A new sandbox of the template.
        name: The result of `prepared_name`.
    """
    try:
        await wait_for_start(connection, first)
        if not (await sandboxes.get(for_client(connection, first))).can_save_memory:
            return
        if not first.spec.env:
            await _save(connection, first.id, name)
            return
        # The variables of one client must not reach the sandboxes of others.
        spec = pb.SandboxSpec(
            image=first.spec.image,
            limits=first.spec.limits,
            network=first.spec.network,
            model=first.spec.model,
            ttl=to_duration(_SOURCE_TTL_S),
            history=to_duration(0),
        )
        request = pb.CreateSandboxRequest(spec=spec)
        async with AsyncSandbox(*await start_sandbox(connection, request)) as source:
            reference = reference_of(source)
            await add_user(reference)
            await program.start(reference)
            await _save(connection, source.id, name)
    # Without the snapshot, each sandbox starts the program itself.
    except PrismError as error:
        logger.info("the template %s gets no snapshot: %s", program.reference, error)


async def _save(connection: Connection, sandbox_id: str, name: str) -> None:
    request = snapshot_pb2.CreateSnapshotRequest(
        sandbox=sandbox_id,
        name=name,
        ttl=to_duration(_SNAPSHOT_TTL_S),
        kind=snapshot_pb2.SNAPSHOT_KIND_TEMPLATE,
    )
    await save_snapshot(connection, request)
