"""Passes each command to its handler, and makes requests with a request id idempotent."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from prism_control.state import (
    archive_commands,
    archive_handlers,
    catalogue_handlers,
    commands,
    history_handlers,
    life_cycle,
    move_handlers,
    node_group_handlers,
    node_handlers,
    placement_handlers,
    project_handlers,
    region_handlers,
    report_handlers,
    sandbox_handlers,
    saving_handlers,
    secret_handlers,
    update_handlers,
    volume_handlers,
)
from prism_control.state.commands import Command
from prism_control.state.events import (
    NodeRemoved,
    ProjectRemoved,
    SecretChanged,
    VolumeChanged,
    VolumeRemoved,
)
from prism_control.state.histories import DelayHistory, DetachSandboxes, RejectNode, ResumeHistory
from prism_control.state.joining import AdmitAgent, PutJoinToken, RemoveJoinTokens
from prism_control.state.logs import ChangeLog, PinLogImage
from prism_control.state.model import is_recovering_from_history
from prism_control.state.moves import BeginMove, CancelMove, FinishMove
from prism_control.state.node_groups import (
    ChangeInstances,
    PutNodeGroup,
    RemoveNodeGroup,
)
from prism_control.state.nodes import RecordGenerations
from prism_control.state.objects import (
    BeginSave,
    EndLeases,
    FinishSave,
    PinMounts,
    PinSandboxes,
    RemoveNames,
)
from prism_control.state.projects import (
    CreateProject,
    DeleteProject,
    UpdateProject,
)
from prism_control.state.regions import (
    LeaveRegions,
    PassOn,
    PutRegions,
    RegionAccess,
    SetRegionUse,
)
from prism_control.state.results import (
    ID_REUSED,
    Created,
    Done,
    GangOk,
    Ok,
    RefusalKind,
    Refused,
    RequestRow,
    Result,
)
from prism_control.state.saved_copies import DistrustCopies, PutCopy
from prism_control.state.secrets import (
    PutSecret,
    ReencryptSecret,
    RemoveSecret,
)
from prism_control.state.stored import BeginUpload, FinishUpload, ForgetFolders, HoldFolders
from prism_control.state.tables import Tables
from prism_control.state.tokens import PutToken, RemoveToken
from prism_control.state.usage import RecordUsage
from prism_control.state.volumes import CreateVolume, RemoveVolume

_Handler = Callable[[Tables, Any], Result]

#: Commands of users. A repeated request id returns the first result. Append new commands at the
#: end, because `_KIND_BYTES` depends on the order.
_USER_HANDLERS: Final[dict[type, Callable[[Tables, Any], Ok | Refused]]] = {
    commands.CreateSandbox: sandbox_handlers.create,
    commands.DeleteSandbox: sandbox_handlers.delete,
    commands.StopSandbox: sandbox_handlers.stop,
    commands.StartSandbox: sandbox_handlers.start,
    commands.UpdateSandbox: update_handlers.update,
    commands.PauseSandbox: sandbox_handlers.pause,
    commands.ResumeSandbox: sandbox_handlers.resume,
    PassOn: region_handlers.pass_on,
    commands.RestoreSandbox: sandbox_handlers.restore,
}
#: Appended to the fingerprint of a request, so that it differs between types of commands.
_KIND_BYTES: Final = {kind: bytes([number]) for number, kind in enumerate(_USER_HANDLERS)}
# PassOn and CreateSandbox answer the same API request.
_KIND_BYTES[PassOn] = _KIND_BYTES[commands.CreateSandbox]
#: Refusals that are not stored for a request id.
_TEMPORARY_REFUSALS: Final = frozenset({RefusalKind.QUOTA_EXCEEDED, RefusalKind.NO_CAPACITY})
#: Commands without a request id. If a repeat can do harm, they come inside a `Once`.
_OTHER_HANDLERS: Final[dict[type, _Handler]] = {
    commands.AssignSandboxes: placement_handlers.assign,
    commands.ExpireSandboxes: sandbox_handlers.expire,
    commands.ReportSandboxes: report_handlers.report,
    commands.RegisterNode: node_handlers.register,
    commands.SuspectNode: node_handlers.suspect,
    commands.LoseNode: node_handlers.lose,
    commands.ReviveNode: node_handlers.revive,
    commands.CordonNode: node_handlers.cordon,
    commands.DrainNode: node_handlers.drain,
    commands.RemoveNode: node_handlers.forget,
    AdmitAgent: node_handlers.admit,
    PutJoinToken: lambda tables, item: tables.joining.put(item, tables.now_ms),
    RemoveJoinTokens: lambda tables, item: tables.joining.remove(item),
    commands.MoveSandboxes: node_handlers.move,
    commands.RaiseVersion: node_handlers.raise_version,
    commands.SetNodeImages: node_handlers.set_images,
    RecordGenerations: node_handlers.record_generations,
    commands.SetRegistryLogin: secret_handlers.set_login,
    commands.RemoveRegistryLogin: secret_handlers.remove_login,
    PutToken: project_handlers.put_token,
    RemoveToken: lambda tables, item: tables.tokens.remove(item),
    CreateProject: project_handlers.create_project,
    UpdateProject: project_handlers.update_project,
    DeleteProject: project_handlers.delete_project,
    PutNodeGroup: node_group_handlers.put,
    RemoveNodeGroup: node_group_handlers.remove,
    ChangeInstances: node_group_handlers.change,
    PutRegions: region_handlers.put,
    RegionAccess: region_handlers.set_access,
    SetRegionUse: region_handlers.set_use,
    LeaveRegions: region_handlers.leave,
    CreateVolume: volume_handlers.create,
    RemoveVolume: volume_handlers.remove,
    BeginMove: move_handlers.begin,
    FinishMove: move_handlers.finish,
    CancelMove: move_handlers.cancel,
    PutCopy: saving_handlers.put_copy,
    DistrustCopies: saving_handlers.distrust,
    BeginSave: catalogue_handlers.begin_save,
    FinishSave: catalogue_handlers.finish_save,
    ChangeLog: history_handlers.change_log,
    PinLogImage: history_handlers.pin_image,
    ResumeHistory: history_handlers.resume,
    DelayHistory: history_handlers.delay,
    RejectNode: life_cycle.reject_node,
    DetachSandboxes: life_cycle.detach_stopped,
    archive_commands.RemoveHistories: archive_handlers.remove,
    archive_commands.AnnotateHistory: archive_handlers.annotate,
    archive_commands.BeginDraft: archive_handlers.begin_draft,
    archive_commands.SealDraft: archive_handlers.seal_draft,
    archive_commands.AddPart: archive_handlers.add_part,
    archive_commands.ReplaceLog: archive_handlers.replace_log,
    archive_commands.ExpireArchive: archive_handlers.expire,
    EndLeases: catalogue_handlers.end_leases,
    RemoveNames: catalogue_handlers.remove_names,
    PinMounts: catalogue_handlers.pin_mounts,
    PinSandboxes: placement_handlers.pin_sandboxes,
    BeginUpload: catalogue_handlers.begin_upload,
    FinishUpload: catalogue_handlers.finish_upload,
    ForgetFolders: catalogue_handlers.forget_folders,
    HoldFolders: catalogue_handlers.hold_folders,
    PutSecret: secret_handlers.put,
    RemoveSecret: secret_handlers.remove,
    ReencryptSecret: secret_handlers.reencrypt,
    RecordUsage: lambda tables, item: tables.usage.record(
        item, tables.now_ms, tables.command_version
    ),
}
#: By type of command or event: the list of the API that changes; see `Machine.list_changes`.
CHANGED_LIST_BY_TYPE: Final[dict[type, str]] = {
    commands.RegisterNode: "images",
    commands.LoseNode: "images",
    commands.ReviveNode: "images",
    commands.SetNodeImages: "images",
    FinishSave: "images",
    PutCopy: "images",
    RemoveNames: "images",
    FinishUpload: "images",
    NodeRemoved: "images",
    PutToken: "tokens",
    RemoveToken: "tokens",
    ProjectRemoved: "tokens",
    CreateProject: "projects",
    UpdateProject: "projects",
    DeleteProject: "projects",
    PutRegions: "projects",
    RegionAccess: "projects",
    LeaveRegions: "projects",
    SecretChanged: "secrets",
    VolumeChanged: "volumes",
    VolumeRemoved: "volumes",
}


def execute(tables: Tables, item: Command) -> Result:
    """Apply one command, and return its result."""
    if isinstance(item, commands.CreateGang):
        create = partial(_create_gang, tables, item)
        if item.snapshot is None:
            return create()
        return catalogue_handlers.finish_save(tables, item.snapshot, create)
    if type(item) in _USER_HANDLERS:
        return _execute_once(tables, item)
    if isinstance(item, commands.Once):
        return _execute_and_record(tables, item)
    return _OTHER_HANDLERS[type(item)](tables, item)


def find_request(tables: Tables, request_id: str, project: str) -> RequestRow | None:
    """Return a project's stored request with its result; None if the request id is unknown."""
    index = tables.project_indexes.get(project)
    return None if index is None else tables.requests.rows.get(index.request_prefix + request_id)


def _execute_once(tables: Tables, item: Any) -> Ok | Refused:
    """Apply a command of `_USER_HANDLERS`, unless its request id has an answer."""
    known = find_request(tables, item.request_id, item.project) if item.request_id else None
    if known is None:
        result = _USER_HANDLERS[type(item)](tables, item)
        _store_result(tables, item, result)
        return result
    if known.fingerprint == _fingerprint(item):
        return known.result
    return Refused(
        RefusalKind.REQUEST_ID_REUSED,
        f"the request_id {item.request_id!r} was used before for another request: use a new id "
        "for each request, and repeat an id only with the same contents",
        "request_id",
    )


def _execute_and_record(tables: Tables, item: commands.Once) -> Result:
    """Apply the command of a `Once`, unless an earlier attempt of its request has taken effect."""
    command = item.command
    known = tables.requests.rows.get(item.key)
    if known is not None:
        if known.fingerprint != item.fingerprint:
            return ID_REUSED
        if not isinstance(command, PutToken):
            return Refused(RefusalKind.WRONG_STATE, "this request has taken effect already")
        token = tables.tokens.rows.get(command.token.id)
        if token is None or known.answer != Done(token.digest):
            return Refused(
                RefusalKind.WRONG_STATE,
                f"this request has created the token {command.token.id}, which was then revoked "
                "or rotated",
            )
    result = execute(tables, command)
    if not isinstance(result, Refused):
        done = Done(command.token.digest) if isinstance(command, PutToken) else Done()
        if known is None:
            tables.requests.add(RequestRow(item.key, item.fingerprint, tables.now_ms, done))
        else:
            tables.requests.rows[item.key] = replace(known, answer=done)
    return result


def _create_gang(tables: Tables, item: commands.CreateGang) -> GangOk | Refused:
    creates = item.creates
    repeated = [each for each in creates if find_request(tables, each.request_id, item.project)]
    if repeated or len({each.request_id for each in creates}) < len(creates):
        results = [_execute_once(tables, each) for each in repeated]
        if len(repeated) < len(creates):
            text = "the request_ids of a gang must be all new, or all from an earlier request"
            results.append(Refused(RefusalKind.REQUEST_ID_REUSED, text, "request_id"))
    else:
        results = sandbox_handlers.create_all(tables, creates)
        for create, result in zip(creates, results, strict=False):
            if isinstance(result, Ok):
                _store_result(tables, create, result)
    refused = next((each for each in results if isinstance(each, Refused)), None)
    return refused or GangOk(tuple(each.sandbox for each in results if isinstance(each, Ok)))


def _store_result(tables: Tables, item: Any, result: Ok | Refused) -> None:
    """Store the result of a command of `_USER_HANDLERS`, for a client that retries it."""
    index = tables.project_indexes.get(item.project)
    if index is None or not item.request_id:
        return
    answer: Ok | Refused | Created = result
    if isinstance(result, Refused):
        if result.kind in _TEMPORARY_REFUSALS:
            # A retry may succeed after something else was deleted.
            return
        row = tables.sandbox(getattr(item, "sandbox", ""), item.project)
        if row is not None and is_recovering_from_history(row):
            return  # the gate repeats the request when the sandbox has arrived
    elif isinstance(item, commands.CreateSandbox):
        answer = Created.of(result.sandbox)
    key = index.request_prefix + item.request_id
    tables.requests.add(RequestRow(key, _fingerprint(item), tables.now_ms, answer))


def _fingerprint(item: Any) -> bytes:
    # A stop and a delete of the same sandbox have equal fingerprints, so the type is appended.
    fingerprint: bytes = item.fingerprint
    return fingerprint + _KIND_BYTES[type(item)]
