"""NodeGroupService: the node groups in the replicated state."""

from typing import Any, Final

from google.protobuf import empty_pb2
from prism.node.v1 import node_group_pb2 as pb
from prism.node.v1 import node_group_pb2_grpc

from prism_contract.errors import InvalidArgumentError, NotFoundError
from prism_contract.names import validate_name
from prism_control.calls.context import ApiContext, commit, latest_machine
from prism_control.calls.forward import Context
from prism_control.calls.once import once, serve_once
from prism_control.calls.retried_removals import check_older_than_call
from prism_control.calls.validation import parse_duration_ms
from prism_control.encoding.rows import amounts_proto, duration, timestamp
from prism_control.scaling.schedules import parse_schedule
from prism_control.scheduler.logs import LogPlanner
from prism_control.scheduler.replicas import count_moving
from prism_control.state.machine import Machine
from prism_control.state.node_groups import GroupNote, NodeGroupRow, PutNodeGroup, RemoveNodeGroup
from prism_control.state.only_copies import OnlyCopies
from prism_control.state.specs import pairs

#: The largest `nodes_max` that a group can have.
NODES_MAX: Final = 1000
#: Maximum length of a group's name. The names of its nodes are nine characters longer.
_NAME_MAX: Final = 40
#: Options that a group passes to its provider. More are refused.
_OPTIONS_MAX: Final = 32
#: Characters of the key and the value of one option together.
_OPTION_MAX: Final = 1024
#: A group with more schedules is refused.
_SCHEDULES_MAX: Final = 16
#: How long a node may be idle before it is removed, unless its group sets `idle`.
_IDLE_DEFAULT_S: Final = 60.0
#: An `idle` of more than a day is refused.
_IDLE_S_MAX: Final = 24 * 3600.0
#: How long a new machine has to become a node, unless its group sets `start_timeout`.
_START_DEFAULT_S: Final = 600.0
#: Minimum start timeout. No machine boots faster, so with a shorter timeout each machine would be
#: replaced again and again.
_START_MS_MIN: Final = 10_000
#: A `start_timeout` of more than a week is refused.
_START_S_MAX: Final = 7 * 24 * 3600.0


class NodeGroupServicer(node_group_pb2_grpc.NodeGroupServiceServicer):
    """Implements NodeGroupService on a control node."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api

    async def CreateNodeGroup(
        self, request: pb.CreateNodeGroupRequest, context: Context
    ) -> pb.NodeGroup:
        """Create a node group."""
        return await self._put(request, context, is_new=True)

    async def UpdateNodeGroup(
        self, request: pb.UpdateNodeGroupRequest, context: Context
    ) -> pb.NodeGroup:
        """Replace the settings of a node group."""
        return await self._put(request, context, is_new=False)

    async def _put(self, request: Any, context: Context, *, is_new: bool) -> pb.NodeGroup:
        command = PutNodeGroup(_parse(request.group), is_new)

        async def put(request: Any, left_s: float) -> pb.NodeGroup:
            # A group with this field was read from the cluster, so its sender knows all settings.
            if not (is_new or request.group.HasField("create_time")):
                _check_complete(request.group, _find(self._api.machine(), command.group.name))
            await commit(self._api, once(self._api, request, command), request.ByteSize())
            return _find(self._api.machine(), command.group.name)

        return await serve_once(
            self._api, request, context, put, lambda: _find(self._api.machine(), command.group.name)
        )

    async def GetNodeGroup(self, request: pb.GetNodeGroupRequest, context: Context) -> pb.NodeGroup:
        """Return one node group. The leader serves this: only it knows why moves have failed."""

        async def get(request: pb.GetNodeGroupRequest, left_s: float) -> pb.NodeGroup:
            machine = await latest_machine(self._api, context)
            group = _find(machine, request.name, with_notes=True)
            progress = self._api.memory.moves.progress(
                machine, [it.node_id for it in group.instances]
            )
            for each in group.instances:
                each.moving += progress[each.node_id].moving
                each.staying.extend(progress[each.node_id].staying)
            return group

        return await self._api.forwarder.call(request, context, get)

    async def ListNodeGroups(
        self, request: pb.ListNodeGroupsRequest, context: Context
    ) -> pb.ListNodeGroupsResponse:
        """Return all node groups."""
        machine = await latest_machine(self._api, context)
        copies = machine.only_copies()
        return pb.ListNodeGroupsResponse(
            groups=[_proto(machine, row, copies) for row in machine.node_groups()]
        )

    async def DeleteNodeGroup(
        self, request: pb.DeleteNodeGroupRequest, context: Context
    ) -> empty_pb2.Empty:
        """Remove a node group without nodes."""

        async def remove(request: pb.DeleteNodeGroupRequest, left_s: float) -> empty_pb2.Empty:
            for row in self._api.machine().node_groups():
                if row.name == request.name:
                    check_older_than_call(self._api, f"node group {row.name}", row.create_ms)
            await commit(
                self._api,
                once(self._api, request, RemoveNodeGroup(request.name)),
                request.ByteSize(),
            )
            return empty_pb2.Empty()

        return await serve_once(self._api, request, context, remove, empty_pb2.Empty)


def _check_complete(group: pb.NodeGroup, stored: pb.NodeGroup) -> None:
    """Check that an update does not reset a setting by leaving it out.

    Raises:
        InvalidArgumentError: It does.
    """
    omitted = [f"options.{key}" for key in sorted(stored.options) if key not in group.options]
    omitted += (
        it for it in ("schedules", "price") if getattr(stored, it) and not getattr(group, it)
    )
    for name, default_s in (("idle", _IDLE_DEFAULT_S), ("start_timeout", _START_DEFAULT_S)):
        is_default = getattr(stored, name).ToMilliseconds() == 1000 * default_s
        if not (is_default or group.HasField(name)):  # type: ignore[arg-type]
            omitted.append(name)
    if omitted:
        raise InvalidArgumentError(
            f"group: the update would reset {', '.join(omitted)}: send all settings, or change the "
            "group that GetNodeGroup returns and send it back",
            field="group",
        )


def _parse(group: pb.NodeGroup) -> NodeGroupRow:
    """Return the row of a group as a user describes it.

    Raises:
        InvalidArgumentError: A field is invalid.
    """
    validate_name(group.name, "name")
    validate_name(group.provider, "provider")
    if len(group.name) > _NAME_MAX:
        raise InvalidArgumentError(f"name: use at most {_NAME_MAX} characters", field="name")
    if not 0 <= group.nodes_min <= group.nodes_max <= NODES_MAX:
        raise InvalidArgumentError(
            f"nodes_max: the smallest and the largest number of nodes must be 0 to {NODES_MAX}, "
            "and the first not larger than the second; they are "
            f"{group.nodes_min} and {group.nodes_max}",
            field="nodes_max",
        )
    if len(group.options) > _OPTIONS_MAX or any(
        len(key) + len(value) > _OPTION_MAX for key, value in group.options.items()
    ):
        raise InvalidArgumentError(
            f"options: use at most {_OPTIONS_MAX}, each with at most {_OPTION_MAX} characters",
            field="options",
        )
    if group.price < 0:
        raise InvalidArgumentError("price: must not be negative", field="price")
    if len(group.schedules) > _SCHEDULES_MAX:
        raise InvalidArgumentError(f"schedules: use at most {_SCHEDULES_MAX}", field="schedules")
    for text in group.schedules:
        parse_schedule(text)
    idle = group.idle if group.HasField("idle") else None
    start = group.start_timeout if group.HasField("start_timeout") else None
    start_ms = parse_duration_ms(start, "start_timeout", _START_DEFAULT_S, _START_S_MAX)
    if start_ms < _START_MS_MIN:
        raise InvalidArgumentError(
            f"start_timeout: use at least {_START_MS_MIN // 1000} s", field="start_timeout"
        )
    return NodeGroupRow(
        name=group.name,
        provider=group.provider,
        nodes_max=group.nodes_max,
        nodes_min=group.nodes_min,
        options=pairs(dict(group.options)),
        idle_ms=parse_duration_ms(idle, "idle", _IDLE_DEFAULT_S, _IDLE_S_MAX),
        price=group.price,
        start_ms=start_ms,
        schedules=tuple(group.schedules),
    )


def _find(machine: Machine, name: str, *, with_notes: bool = False) -> pb.NodeGroup:
    for row in machine.node_groups():
        if row.name == name:
            group = _proto(machine, row, machine.only_copies())
            if with_notes:
                group.notes.extend(map(_note, row.notes))
            return group
    raise NotFoundError(f"no node group {name[:80]!r}: see `prismctl node-group ls`", field="name")


def _note(note: GroupNote) -> pb.NodeGroupNote:
    return pb.NodeGroupNote(
        time=timestamp(note.time_ms),
        ready=note.ready,
        starting=note.starting,
        leaving=note.leaving,
        waiting=note.waiting,
        decisions=note.decisions,
    )


def _proto(machine: Machine, row: NodeGroupRow, copies: OnlyCopies) -> pb.NodeGroup:
    instances = []
    moving = count_moving(machine)
    logs = LogPlanner(machine)
    for each in machine.instances():
        if each.group == row.name:
            node = machine.node(each.name)
            instances.append(
                pb.NodeInstance(
                    name=each.name,
                    state=pb.InstanceState.ValueType(each.state),
                    create_time=timestamp(each.create_ms),
                    node_id="" if node is None else node.id,
                    only_copies=() if node is None else copies.on(node),
                    moving=0 if node is None else moving[node.id] + logs.count_moving(node.id),
                )
            )
    return pb.NodeGroup(
        name=row.name,
        provider=row.provider,
        options=dict(row.options),
        nodes_min=row.nodes_min,
        nodes_max=row.nodes_max,
        idle=duration(row.idle_ms),
        start_timeout=duration(row.start_ms),
        price=row.price,
        capacity=amounts_proto(row.capacity) if row.is_known else None,
        create_time=timestamp(row.create_ms),
        problem=row.problem,
        schedules=row.schedules,
        limit=row.limit,
        start_duration=duration(row.boot_ms) if row.boot_ms else None,
        instances=instances,
    )
