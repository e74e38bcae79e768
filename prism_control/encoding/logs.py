"""Converts logs and streams to the messages for agents."""

from prism.agent.v1 import agent_pb2, steps_pb2
from prism.image.v1 import image_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_control.state.histories import Stream
from prism_control.state.logs import LogRow
from prism_control.state.machine import Machine
from prism_control.state.model import RESTARTING_STATES, SandboxRow
from prism_control.state.nodes import NodeRow


def set_stream(assignment: agent_pb2.Assignment, machine: Machine, row: SandboxRow) -> None:
    """Add to an assignment where the steps of its sandbox go."""
    history = machine.histories.rows.get(row.id)
    if history is None or not history.is_open:
        return
    stream = history.streams[-1]
    sent = assignment.stream
    # The sandbox may have left this node since the assignment was queued.
    writer = machine.histories.logs.rows[stream.log_id].writer
    if (stream.placed_epoch, writer) == (row.placed_epoch, row.node_id):
        assignment.next_step = row.next_step
        sent.id = stream.id
        sent.log = stream.log_id
        sent.log_epoch = machine.histories.logs.rows[stream.log_id].epoch
        sent.is_leaving = row.state in RESTARTING_STATES
        if (project := machine.project(row.project)) is not None:
            sent.quota_bytes = project.quota.snapshot_bytes
        sent.base_layers.extend(_layers_of(machine, history.base))
        if stream.earlier_step is not None and row.recovery is not None:
            sent.earlier_layers.extend(_layers_of(machine, row.recovery.pin))


def _layers_of(machine: Machine, reference: str) -> list[str]:
    if (row := machine.catalogue.rows.get(reference)) is None:
        return []
    snapshot = snapshot_pb2.Snapshot.FromString(row.details)
    blobs = [each.blob for each in snapshot.layers]
    return blobs[:-1] if snapshot.memory_format and not snapshot.is_machine else blobs


def log_proto(log: LogRow, node_id: str) -> steps_pb2.Log:
    """Return the replica of a log that a node reads: its own one, or that in the object store."""
    store = "" if node_id in log.holders else log.store
    return steps_pb2.Log(
        id=log.id,
        key=log.key,
        store=store,
        version=log.streams if log.is_complete else 0,
        size_bytes_min=log.size_bytes,
        owner=log.owner,
    )


def peer_proto(node: NodeRow) -> image_pb2.Neighbour:
    """Return how other nodes reach a node."""
    return image_pb2.Neighbour(name=node.name, address=node.address, is_certified=node.is_certified)


def range_proto(stream: Stream) -> steps_pb2.StreamRange:
    """Return the range of a stream's steps that belong to the history."""
    return steps_pb2.StreamRange(id=stream.id, last_step=stream.last_step)
