"""Lets a node make an image of a sandbox, and commits it."""

from functools import partial

from prism.image.v1 import image_pb2

from prism_contract.image_names import add_owner
from prism_control.calls.agent_calls import call_agent, call_options
from prism_control.calls.context import ApiContext, image_owner
from prism_control.calls.forward import Context
from prism_control.calls.gate import use_disk
from prism_control.calls.once import once
from prism_control.data import records
from prism_control.data.images.pulls import PullHandler
from prism_control.data.images.references import agent_of, as_saved
from prism_control.data.quota import StoredQuota
from prism_control.state.model import SandboxRow
from prism_control.state.objects import FinishSave
from prism_daemon_base.objects import known_as, object_reference


async def commit_sandbox(
    api: ApiContext,
    quota: StoredQuota,
    pulls: PullHandler,
    client_request: image_pb2.CommitSandboxRequest,
    context: Context,
) -> image_pb2.Image:
    """Serve CommitSandbox on the leader, for the current project."""
    work = partial(_commit, api, quota, pulls, client_request, context)
    return await use_disk(api, context, client_request.sandbox, work)


async def _commit(
    api: ApiContext,
    quota: StoredQuota,
    pulls: PullHandler,
    client_request: image_pb2.CommitSandboxRequest,
    context: Context,
    row: SandboxRow,
) -> image_pb2.Image:
    owner = image_owner(api.machine())
    node = api.machine().find_node(row.node_id)
    request = image_pb2.CommitSandboxRequest()
    request.CopyFrom(client_request)
    name = add_owner(owner, client_request.image)
    bytes_max = await quota.room_for_image(row.project, client_request.image)
    async with records.leased(api, row.id) as lease:
        request.sandbox = row.id
        request.image = object_reference(owner, lease)
        request.size_bytes_max = bytes_max
        request.is_cache = records.is_build_cache(name)
        call = agent_of(api, node).CommitSandbox(request, **call_options(context.time_remaining()))
        with known_as(name):
            image: image_pb2.Image = await call_agent(call, node.name)
        saved = records.image_row(api, lease, name, image, node)
        saved = await pulls.reuse_identical_image(saved, node, context)
        save = FinishSave(lease, (saved,))
        await quota.admit(save, once(api, client_request, save), records.size_of(save))
        await records.announce(api, save.rows)
    return as_saved(image, saved)
