"""ProjectService: projects, which cannot see each other, and their quotas."""

from collections import Counter
from collections.abc import Callable
from typing import Final

from google.protobuf import empty_pb2
from msgspec.structs import asdict
from prism.project.v1 import project_pb2 as pb
from prism.project.v1 import project_pb2_grpc

from prism_contract.downloads import parse_downloads
from prism_contract.errors import InvalidArgumentError, NotFoundError, WrongStateError
from prism_contract.image_names import SNAPSHOT, add_owner
from prism_contract.limits import TTL_S_MAX
from prism_contract.names import DEFAULT_PROJECT, generate_id, shorten, validate_name
from prism_contract.regions import ANY, HERE, validate_patterns
from prism_control.api.projects.usage import list_usage
from prism_control.calls import validation
from prism_control.calls.context import (
    ApiContext,
    check_project,
    commit,
    current_project,
    image_owner,
    latest_machine,
)
from prism_control.calls.forward import Context
from prism_control.calls.once import once, serve_once
from prism_control.calls.retried_removals import check_older_than_call
from prism_control.calls.waiter import wait_for_pending_deletes
from prism_control.data.quota import stored_amounts
from prism_control.data.records import unknown_snapshots
from prism_control.encoding.rows import duration, timestamp
from prism_control.state import projects
from prism_control.state.machine import Machine
from prism_control.state.objects import Kind
from prism_control.state.projects import (
    NO_QUOTA,
    UNCHANGED,
    WEIGHT_DEFAULT,
    Placement,
    ProjectRow,
    Quota,
)
from prism_control.state.results import ProjectOk
from prism_daemon_base import caller
from prism_daemon_base.isolation import ANY_ISOLATION, ISOLATIONS
from prism_daemon_base.objects import unknown_name

#: A project with a larger weight is refused.
_WEIGHT_MAX: Final = 1000
#: Maximum snapshots that the refusal to delete a project names.
_NAMED_MAX: Final = 5
#: Far above the resources of any cluster, so that sums fit into 64 bits.
_LIMIT_MAX: Final = 1 << 60
_DEFAULT: Final = ProjectRow(
    name="",
    quota=NO_QUOTA,
    weight=WEIGHT_DEFAULT,
    request_id="",
    create_ms=0,
    create_revision=0,
    revision=0,
)


class ProjectServicer(project_pb2_grpc.ProjectServiceServicer):
    """Implements ProjectService on a control node.

    Args:
        api: The replicated state and the leader.
        has_logins: Returns whether the identity provider's groups get roles in a project.
    """

    def __init__(self, api: ApiContext, has_logins: Callable[[str], bool]) -> None:
        self._has_logins = has_logins
        self._api = api

    async def CreateProject(self, request: pb.CreateProjectRequest, context: Context) -> pb.Project:
        """Create a project."""
        validate_name(request.name, "name")
        if request.name == DEFAULT_PROJECT:
            raise InvalidArgumentError(
                f"name: the project {DEFAULT_PROJECT!r} always exists; choose another name",
                field="name",
            )
        request.request_id = validation.ensure_request_id(request.request_id)
        command = projects.CreateProject(
            request_id=request.request_id,
            name=request.name,
            quota=_parse_quota(request.quota, 0),
            weight=_parse_weight(request.weight) or WEIGHT_DEFAULT,
            regions=_parse_regions(request.regions) or "",
            placement=_parse_placement(request.placement) or Placement.HERE,
            project_id=generate_id("pj"),
            downloads=_check_downloads(request.downloads),
            isolation=_parse_isolation(request.isolation) or "",
            history_ms=_parse_history_ms(request) or 0,
            restores=_parse_restores(request.on_node_loss) or False,
            repeats=request.repeat_with_network,
        )
        return await self._change(request, context, command)

    async def UpdateProject(self, request: pb.UpdateProjectRequest, context: Context) -> pb.Project:
        """Change the settings of a project."""
        command = projects.UpdateProject(
            name=_state_name(request.name),
            quota=_parse_quota(request.quota, UNCHANGED),
            weight=_parse_weight(request.weight) or UNCHANGED,
            regions=_parse_regions(request.regions),
            placement=_parse_placement(request.placement),
            downloads=_check_downloads(request.downloads) or None,
            isolation=_parse_isolation(request.isolation),
            history_ms=_parse_history_ms(request),
            restores=_parse_restores(request.on_node_loss),
            repeats=request.repeat_with_network
            if request.HasField("repeat_with_network")
            else None,
        )
        return await self._change(request, context, command)

    async def _change(
        self,
        request: pb.CreateProjectRequest | pb.UpdateProjectRequest,
        context: Context,
        command: projects.CreateProject | projects.UpdateProject,
    ) -> pb.Project:
        async def propose(_: object, left_s: float) -> pb.Project:
            result = await commit(self._api, once(self._api, request, command), request.ByteSize())
            if not isinstance(result, ProjectOk):
                raise TypeError(f"{type(command).__name__} was answered by {type(result).__name__}")
            return reply(result.project)

        def current() -> pb.Project:
            check_project(self._api.machine(), command.name)
            return reply(self._api.machine().project(command.name) or _DEFAULT)

        def reply(row: projects.ProjectRow) -> pb.Project:
            project = _proto(self._api.machine(), row)
            project.independent_regions.extend(
                self._api.machine().regions_with_project_settings(command.name)
            )
            return project

        return await serve_once(self._api, request, context, propose, current)

    async def DeleteProject(
        self, request: pb.DeleteProjectRequest, context: Context
    ) -> empty_pb2.Empty:
        """Delete a project without sandboxes."""
        if request.name == DEFAULT_PROJECT:
            raise InvalidArgumentError(
                f"name: the project {DEFAULT_PROJECT!r} cannot be deleted", field="name"
            )
        command = projects.DeleteProject(validate_name(request.name, "name"))

        async def propose(_: object, left_s: float) -> empty_pb2.Empty:
            machine = self._api.machine()
            if self._has_logins(command.name) and machine.has_project(command.name):
                raise WrongStateError(
                    f"project {command.name!r} is in the file of `prismd --login-config`: remove "
                    "it there first, or its people could log in to a later project of this name"
                )
            users = [row for row in machine.sandboxes() if row.project == command.name]
            await wait_for_pending_deletes(self._api, users, left_s)
            # Check this last, because a snapshot may have been completed during the wait.
            _check_no_snapshots(self._api.machine(), command.name)
            if not request.delete_data:
                _check_no_data(self._api.machine(), command.name)
            if project := self._api.machine().project(command.name):
                check_older_than_call(self._api, f"project {project.name}", project.create_ms)
            await commit(self._api, once(self._api, request, command), request.ByteSize())
            return empty_pb2.Empty()

        return await serve_once(self._api, request, context, propose, empty_pb2.Empty)

    async def GetProject(self, request: pb.GetProjectRequest, context: Context) -> pb.Project:
        """Return a project with its usage. Only the leader knows the sizes of open logs."""
        return await self._api.forwarder.call(
            request, context, lambda request, _left_s: self._get(request, context)
        )

    async def _get(self, request: pb.GetProjectRequest, context: Context) -> pb.Project:
        name = _state_name(request.name) if request.name else current_project()
        machine = await latest_machine(self._api, context)
        if not _is_operator() and name != current_project():
            # The same error as for a project that does not exist.
            raise NotFoundError(
                f"no project {request.name!r}", field="project", metadata={"resource": "project"}
            )
        check_project(machine, name)
        stored = stored_amounts(self._api, name)
        project = _proto(machine, machine.project(name) or _DEFAULT)
        project.independent_regions.extend(machine.regions_with_project_settings(name))
        project.usage.images = stored.images
        project.usage.image_bytes = min(stored.image_bytes, _LIMIT_MAX)
        project.usage.snapshots = stored.snapshots
        project.usage.snapshot_bytes = min(stored.snapshot_bytes, _LIMIT_MAX)
        return project

    async def ListProjects(
        self, request: pb.ListProjectsRequest, context: Context
    ) -> pb.ListProjectsResponse:
        """List the projects that the caller may see."""
        size = validation.parse_page_size(request.page_size)
        after = validation.parse_page_token(request.page_token)
        machine = await latest_machine(self._api, context)
        rows = machine.projects()
        if not rows or rows[0].name:
            rows.insert(0, _DEFAULT)
        if not _is_operator():
            rows = [row for row in rows if row.name == current_project()]
        if after:
            after = _state_name(after)
            rows = [row for row in rows if row.name > after]
        page = pb.ListProjectsResponse(projects=[_proto(machine, row) for row in rows[:size]])
        if len(rows) > size:
            page.next_page_token = validation.page_token_after(page.projects[-1].name)
        return page

    async def ListUsage(
        self, request: pb.ListUsageRequest, context: Context
    ) -> pb.ListUsageResponse:
        """Return the daily usage of the projects that the caller may see."""
        machine = await latest_machine(self._api, context)
        requested_project = caller.identity.get().project
        return list_usage(
            machine, request, current_project() if requested_project or not _is_operator() else None
        )


def _check_no_snapshots(machine: Machine, project: str) -> None:
    """Check that a project has no snapshots, because nobody could remove them later.

    Raises:
        WrongStateError: The project has snapshots.
    """
    owner = image_owner(machine, project)
    prefix = add_owner(owner, SNAPSHOT)
    rows = machine.catalogue.of_owner(owner)
    snapshots = {row.name for row in rows if row.kind is Kind.SNAPSHOT and row.is_named}
    if snapshots := snapshots | set(map(unknown_name, unknown_snapshots(machine, owner))):
        names = ", ".join(sorted(key.removeprefix(prefix) for key in snapshots)[:_NAMED_MAX])
        raise WrongStateError(f"project {project!r} has snapshots: remove {names} first")


def _check_no_data(machine: Machine, project: str) -> None:
    """Check that the deletion of a project would lose nothing but its tokens and settings.

    Raises:
        WrongStateError: The project has data. The message lists it.
    """
    row = machine.project(project)
    used = machine.used_by_project(project)
    if row is None or row.region or used.sandboxes or used.volumes:
        return  # the state machine refuses the command, and names what must be done first
    owner = image_owner(machine, project)
    archived = sum(part.remaining for part in machine.histories.archive.of_owner(owner))
    saved = {(it.kind, it.name) for it in machine.catalogue.of_owner(owner) if it.is_named}
    kinds = Counter(kind for kind, _ in saved)
    secrets = sum(it.name.startswith(f"{project}/") for it in machine.secrets())
    logins = machine.logins_by_project().get(project, ())
    counts = (
        (len(machine.histories.of_owner(owner)) + archived, "history", "histories"),
        (kinds[Kind.IMAGE], "saved image", "saved images"),
        (kinds[Kind.RECORDING], "recording", "recordings"),
        (secrets, "secret", "secrets"),
        (len(logins), "registry login", "registry logins"),
    )
    if lost := [f"{count} {one if count == 1 else many}" for count, one, many in counts if count]:
        raise WrongStateError(
            f"project {project!r} has data that would be lost: {', '.join(lost)}. To delete it "
            f"too, set delete_data: prismctl project rm --delete-data {project}"
        )


def _is_operator() -> bool:
    return caller.identity.get().role >= caller.Role.OPERATOR


def _state_name(name: str) -> str:
    """Return the name in the state, which is empty for the default project."""
    return "" if name == DEFAULT_PROJECT else validate_name(name, "name")


def _parse_quota(quota: pb.Quota, missing: int) -> Quota:
    given = {field.name: value for field, value in quota.ListFields()}
    for name, value in given.items():
        if not 0 <= value <= _LIMIT_MAX:
            field = f"quota.{name}"
            raise InvalidArgumentError(
                f"{field}: must be 0 (no limit) to {_LIMIT_MAX}, not {value}", field=field
            )
    return Quota(*(given.get(name, missing) for name in Quota.__struct_fields__))


def _parse_weight(weight: int) -> int:
    if not 0 <= weight <= _WEIGHT_MAX:
        raise InvalidArgumentError(
            f"weight: must be 1 to {_WEIGHT_MAX}, not {weight}", field="weight"
        )
    return weight


def _parse_regions(patterns: str) -> str | None:
    if not patterns:
        return None
    names = validate_patterns(patterns, "regions").split(",")
    if HERE in names:
        raise InvalidArgumentError(
            f"regions: no region is called {HERE!r}: use a name from `prismctl region ls`",
            field="regions",
        )
    return "" if ANY in names else patterns


def _parse_history_ms(request: pb.CreateProjectRequest | pb.UpdateProjectRequest) -> int | None:
    if not request.HasField("history"):
        return None
    return validation.parse_duration_ms(request.history, "history", 0, TTL_S_MAX)


def _parse_restores(text: str) -> bool | None:
    if text not in ("", "lost", "restore"):
        raise InvalidArgumentError(
            f"on_node_loss: use lost or restore, not {shorten(text)}", field="on_node_loss"
        )
    return text == "restore" if text else None


def _check_downloads(text: str) -> str:
    parse_downloads(text)
    return text


def _parse_isolation(text: str) -> str | None:
    if text and text not in ISOLATIONS:
        raise InvalidArgumentError(
            f"isolation: use one of {', '.join(ISOLATIONS)}, not {shorten(text)}", field="isolation"
        )
    return "" if text == ANY_ISOLATION else text or None


def _parse_placement(text: str) -> Placement | None:
    try:
        return Placement(text) if text else None
    except ValueError:
        raise InvalidArgumentError(
            f"placement: use one of {', '.join(Placement)}, not {shorten(text)}", field="placement"
        ) from None


def _proto(machine: Machine, row: ProjectRow) -> pb.Project:
    return pb.Project(
        name=row.name or DEFAULT_PROJECT,
        quota=pb.Quota(**{name: getattr(row.quota, name) for name in Quota.__struct_fields__}),
        weight=row.weight,
        regions=row.regions,
        placement=row.placement,
        downloads=row.downloads,
        history=duration(row.history_ms),
        on_node_loss="restore" if row.restores else "lost",
        repeat_with_network=row.repeats,
        isolation=row.isolation,
        create_time=timestamp(row.create_ms) if row.name else None,
        usage=pb.ProjectUsage(**asdict(machine.used_by_project(row.name))),
        usage_elsewhere=pb.ProjectUsage(**asdict(machine.used_elsewhere(row.name))),
    )
