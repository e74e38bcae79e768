"""The results of commands. A refused command returns a value; it does not raise an exception."""

from __future__ import annotations

import enum
from typing import Final, TypeAlias

from msgspec import Struct

from prism_contract import errors
from prism_control.state.model import SandboxRow, new_sandbox
from prism_control.state.nodes import NodeRow
from prism_control.state.projects import ProjectRow
from prism_control.state.specs import Spec


class RefusalKind(enum.IntEnum):
    """Why a command was refused. Each kind has one class in `prism_contract.errors`."""

    NOT_FOUND = 1
    ALREADY_EXISTS = 2
    WRONG_STATE = 3
    REQUEST_ID_REUSED = 4
    INVALID = 5
    NO_CAPACITY = 6
    QUOTA_EXCEEDED = 7
    #: Another region serves the request; `field` is the name of that region. The client retries.
    PASSED_ON = 8
    SNAPSHOT_REPLACED = 9


_ERROR_OF: Final[dict[RefusalKind, type[errors.PrismError]]] = {
    RefusalKind.NOT_FOUND: errors.NotFoundError,
    RefusalKind.ALREADY_EXISTS: errors.AlreadyExistsError,
    RefusalKind.WRONG_STATE: errors.WrongStateError,
    RefusalKind.REQUEST_ID_REUSED: errors.RequestIdReusedError,
    RefusalKind.INVALID: errors.InvalidArgumentError,
    RefusalKind.NO_CAPACITY: errors.NoCapacityError,
    RefusalKind.QUOTA_EXCEEDED: errors.QuotaExceededError,
    RefusalKind.PASSED_ON: errors.OutcomeUnknownError,
    RefusalKind.SNAPSHOT_REPLACED: errors.SnapshotReplacedError,
}


class Ok(Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A user's command was applied. `sandbox` is the row after the change."""

    sandbox: SandboxRow


class Refused(Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The command was refused, and nothing was changed.

    Attributes:
        field: The invalid field of the request, if any.
        resource: The kind of object that is missing or exists already, such as "volume".
        name: The name that is taken.
    """

    kind: RefusalKind
    message: str
    field: str = ""
    resource: str = ""
    name: str = ""

    @property
    def reason(self) -> str:
        """The reason code."""
        return _ERROR_OF[self.kind].reason

    def error(self) -> errors.PrismError:
        """Return the exception for the caller."""
        about = {"resource": self.resource, "name": self.name}
        metadata = {key: value for key, value in about.items() if value}
        return _ERROR_OF[self.kind](self.message, field=self.field, metadata=metadata)


#: The refusal of a `Once` whose key belongs to another request.
ID_REUSED: Final = Refused(
    RefusalKind.REQUEST_ID_REUSED,
    "the request_id was used before for another request: use a new id for each request, and "
    "repeat an id only with the same contents",
    "request_id",
)


class GangOk(Struct, frozen=True, gc=False):
    """A gang was created. `sandboxes` are their rows, in the order of the request."""

    sandboxes: tuple[SandboxRow, ...]


class NodeOk(Struct, frozen=True, gc=False):
    """A command for a node was applied."""

    node: NodeRow


class ProjectOk(Struct, frozen=True, gc=False):
    """A command for a project was applied."""

    project: ProjectRow


class Assigned(Struct, frozen=True, gc=False):
    """Placements were processed.

    Attributes:
        refused: Ids of sandboxes whose placement or preemption was refused: the sandbox has
            changed, or the node is not READY, is cordoned, or lacks capacity. Pass them to
            `Scheduler.cancel_placements`.
    """

    refused: tuple[str, ...] = ()


class Applied(Struct, frozen=True, gc=False):
    """The command was applied. Parts that were outdated or changed nothing were ignored."""


class Leased(Struct, frozen=True, gc=False):
    """The id of a new lease."""

    lease: str


class Created(Struct, frozen=True, array_like=True, gc=False, tag=3):
    """The stored result of a create, from which the first answer can be rebuilt.

    Storing the whole row again would double the memory for each sandbox.
    """

    sandbox_id: str
    name: str
    spec: Spec
    create_ms: int
    create_revision: int
    project: str = ""

    @classmethod
    def of(cls, row: SandboxRow) -> Created:
        """Return the stored form of the answer to a create."""
        return cls(row.id, row.name, row.spec, row.create_ms, row.create_revision, row.project)

    def ok(self) -> Ok:
        """Return the first answer."""
        return Ok(
            new_sandbox(
                self.sandbox_id,
                self.name,
                self.spec,
                self.create_ms,
                self.create_revision,
                self.project,
            )
        )


class Done(Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The stored result of a `Once`.

    Attributes:
        token_digest: For a new token: the digest of the secret that the last attempt gave it.
    """

    token_digest: bytes = b""


#: The result of a user's command.
UserResult: TypeAlias = Ok | Refused
Result: TypeAlias = Ok | Refused | GangOk | NodeOk | ProjectOk | Assigned | Leased | Applied


class RequestRow(Struct, frozen=True, array_like=True, gc=False):
    """A request id and its first answer.

    Attributes:
        request_id: The request id, after the `request_prefix` of its project; or `Once.key`.
        at_ms: Wall time of the first answer.
    """

    request_id: str
    fingerprint: bytes
    at_ms: int
    answer: Ok | Refused | Created | Done

    @property
    def result(self) -> UserResult:
        """The first answer to a command for a sandbox."""
        if isinstance(self.answer, Done):
            return ID_REUSED
        return self.answer.ok() if isinstance(self.answer, Created) else self.answer

    @property
    def spec(self) -> Spec | None:
        """The spec in the stored answer; None if it has no sandbox."""
        if isinstance(self.answer, Created):
            return self.answer.spec
        return self.answer.sandbox.spec if isinstance(self.answer, Ok) else None
