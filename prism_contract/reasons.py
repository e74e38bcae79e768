"""The table of all reasons of errors, sandboxes and commands (docs/adr/0235).

`make docs` writes docs/reasons.md from it.
"""

import errno
from collections.abc import Iterator, Mapping
from typing import Any, Final, Literal, NamedTuple, cast, get_args

Origin = Literal["sandbox", "caller", "cluster"]
#: What code may ask about a reason. Front ends keep no lists of reasons of their own.
Trait = Literal[
    "or_sandbox",  # an error can state that the sandbox has caused it
    "or_caller",  # an error can state that the caller has caused it
    "or_cluster",  # an error can state that the cluster has caused it
    "retry_if_told",  # the SDK retries only if the error has a retry delay
    "never_retried",  # the SDK does not retry, although the status is UNAVAILABLE
    "fails_fast",  # it points to a wrong setting, so only streams wait without a retry delay
    "may_have_run",  # the response is lost, so the server may have executed the request
    "no_connection",  # gRPC has no usable connection to the server
    "passes",  # it can be over in another sandbox, although the caller has caused it
    "ended",  # the sandbox has ended
    "not_running",  # the command that a call names does not run
    "not_started",  # the program of a command could not be executed
    "cut_off",  # the node ends a restorable sandbox without recording its last changes
    "restarts",  # a STOPPING sandbox starts again by itself
    "not_a_cause",  # a problem of a sandbox that does not explain why it stopped running
    "failed_change",  # the node could not pause or resume the sandbox, which keeps its state
    "no_pause",  # a pause with this error does not happen later either
    "pressure",  # a program can provoke it on an overcommitted node, but it also hits others
    "denied",  # the caller, or the user in the sandbox, lacks a permission
    "full",  # a disk or a quota has no room
    "no_object",  # the object of the cluster that a call names does not exist
    "no_file",  # there is nothing at a path
    "no_image",  # the registry does not have the image, or hides it
    "registry_down",  # the node has already waited for the registry, so a pull is not repeated
    "outage",  # a later start of a sandbox can succeed, although the reason lacks "repeat"
    "import_resumes",  # another attempt continues the import of a data set
    "bad_snapshot",  # a sandbox that cannot start from a snapshot may still start from its image
    "no_listener",  # a node that runs commands refuses to listen on a port
]

# The key is the origin and the gRPC status. A reason without a status describes a sandbox or a
# command, or is sent as INTERNAL. The words after a colon apply to the reasons on their line:
# traits, and the retry that helps. "recreate" marks faults that end a sandbox or spoil its work.
_TABLE: Final[dict[tuple[Origin, str], str]] = {
    # ── The programs in a sandbox, or the files that they have left ──
    ("sandbox", ""): """
        BUILD_FAILED: or_cluster
        COMMAND_ENDED COMMAND_FAILED COMMAND_TIMEOUT COPY_INCOMPLETE COPY_MISMATCH CPU_TIME_EXCEEDED
        DIFF_TOO_LARGE FILES_EXCEED_DISK FILE_NOT_TEXT FILE_TOO_LARGE LINE_TOO_LONG OUTPUT_TOO_LARGE
        OUT_OF_DISK OUT_OF_MEMORY SESSION_ENDED SUBMISSION_REFUSED SUPERVISOR_DIED TIMEOUT UNHEALTHY
        UNSAFE_LINK
        LIMITS_NOT_HELD: not_a_cause
        NOT_EXECUTABLE: not_started
    """,
    ("sandbox", "INVALID_ARGUMENT"): "ID_TOO_LARGE",
    ("sandbox", "NOT_FOUND"): "FILE_NOT_FOUND: no_file",
    ("sandbox", "ALREADY_EXISTS"): "FILE_EXISTS",
    ("sandbox", "FAILED_PRECONDITION"): """
        ATTRIBUTES_NOT_STORED CHANGES_REFUSED CONNECTION_RESET PORT_BUSY PORT_CLOSED SANDBOX_RUNNING
        FILE_CHANGED FILE_IN_MEMORY FILE_MOVED FILE_NOT_REGULAR FILE_OF_THE_KERNEL
        FILE_E2BIG FILE_EAGAIN FILE_EBUSY FILE_EFBIG FILE_EINVAL FILE_EISDIR FILE_ELOOP FILE_EMLINK
        FILE_ENAMETOOLONG FILE_ENOTEMPTY FILE_ENXIO FILE_ETXTBSY FILE_EXDEV
        FILE_ENOTDIR: no_file
        FILE_EACCES FILE_EPERM FILE_EROFS: denied
        TOO_DEEP TOO_MANY_DIRECTORIES TOO_MANY_FILES
        EXEC_ENDED: not_running
        PORT_IN_USE: or_caller no_listener
        SERVER_NOT_READY: or_caller
    """,
    # ── The request, or the settings, objects, permissions and quota that it depends on ──
    ("caller", ""): """
        CONTEXT_FILE_UNREADABLE FORKED GANG_REFUSED NO_STDIN OTHER_EVENT_LOOP REFUSED TTL_EXPIRED
        DISCONNECTED IDLE_TIMEOUT REQUESTED: passes
        FAILED: no_pause
        NOT_AN_API: no_connection never_retried
        NOT_TRUSTED: no_connection fails_fast
        OUTPUT_LOST: or_cluster
    """,
    ("caller", "INVALID_ARGUMENT"): """
        INVALID_ARCHIVE INVALID_ARGUMENT: or_sandbox
        DOCKERFILE_INVALID REQUEST_ID_REUSED
    """,
    ("caller", "NOT_FOUND"): """
        HISTORY_NOT_FOUND RECORDING_NOT_FOUND: no_object
        IMAGE_NOT_FOUND: no_object no_image
        NOT_FOUND: no_object not_running not_started
        SNAPSHOT_NOT_FOUND: no_object bad_snapshot
    """,
    ("caller", "ALREADY_EXISTS"): "ALREADY_EXISTS",
    ("caller", "FAILED_PRECONDITION"): """
        AFTER_EOF AMBIGUOUS FILES_IN_DISK IMAGE_ARCHITECTURE IMAGE_INVALID IMAGE_IN_USE
        IMAGE_IS_HOST IMAGE_SHARED MOUNT_REPLACED NO_NETWORK_VOLUMES NO_TERMINAL RECORDING_IN_USE
        REGION_NOT_ALLOWED RUNTIME_FAKE SEARCH_LIMITED SECRET_MISSING SNAPSHOT_REPLACED
        STARTUP START_UNKNOWN STEP_HAS_GAP
        NO_SUITABLE_NODE SNAPSHOT_UNUSABLE: bad_snapshot
        WRONG_STATE: or_sandbox or_cluster not_running
    """,
    ("caller", "RESOURCE_EXHAUSTED"): """
        CREATE_RATE_EXCEEDED: retry_if_told
        QUOTA_EXCEEDED: full passes no_pause
    """,
    ("caller", "OUT_OF_RANGE"): "COMPACTED",
    ("caller", "UNAUTHENTICATED"): "TOO_MANY_WRONG_TOKENS UNAUTHENTICATED",
    ("caller", "PERMISSION_DENIED"): """
        REGISTRY_CLOSED REGISTRY_NOT_ALLOWED
        PERMISSION_DENIED: denied
        IMAGE_DENIED: no_image
    """,
    ("caller", "UNIMPLEMENTED"): """
        NOT_SERVED: no_pause
        UNIMPLEMENTED: no_listener
    """,
    # ── Prism, its machines, its network, or a service that it needs ──
    ("cluster", ""): """
        CLUSTER_FULL GATEWAY_FAILED NODE_GROUP_CANNOT_GROW NODE_OVERLOADED NO_ROOM PREEMPTING
        PROVIDER_FAILED PULLING_IMAGE SANDBOX_ENDED SESSION_REFUSED SNAPSHOT UNKNOWN_COMMAND
        WRONG_ANSWER
        IMAGE_FAILED: or_sandbox
        SNAPSHOT_FAILED: or_sandbox bad_snapshot
        PAUSE_FAILED RESUME_FAILED: failed_change not_a_cause
        START_FAILED: bad_snapshot
        CONNECTION_LOST INPUT_INCOMPLETE STALLED UNREACHABLE: repeat
        START_TIMEOUT: repeat bad_snapshot
        FILES_LOST NODE_FORGOT NOT_ASSIGNED: recreate
        LEASE_EXPIRED NODE_REBOOTED PROCESS_LOST: recreate cut_off
        NODE_DISK_PRESSURE NODE_MEMORY_PRESSURE: recreate pressure
        NODE_DRAINED: recreate cut_off restarts
        NODE_LOST: recreate ended never_retried
        PREEMPTED: recreate restarts
    """,
    ("cluster", "INVALID_ARGUMENT"): "CORRUPT_ENTRY CORRUPT_SNAPSHOT",
    ("cluster", "FAILED_PRECONDITION"): """
        CLUSTER_MISMATCH COMMAND_INTERRUPTED COPY_IN_PROGRESS CORRUPT_STORE
        DIFFERENT_NETWORK_VOLUMES FILE_EIO FILE_ERROR GIVEN_UP HISTORY_FAILED IMAGES_UNSUPPORTED
        IMAGE_NODE_LOST IMAGE_NOT_CONFIRMED IMAGE_UNKNOWN INDEX_FAILED MEMBER_MISMATCH
        NEWER_THAN_REQUEST NOT_REPLICATED RESULT_IN_LOG SANDBOX_RESTORED SANDBOX_TOO_OLD
        SECRETS_KEY_MISSING TRANSFER_FAILED VERSION_MISMATCH
        SNAPSHOT_UNKNOWN: bad_snapshot
        IMPORT_BASE_GONE IMPORT_BROKEN: import_resumes
        NOT_READY: retry_if_told
        OBJECT_STORE_FAILED: retry_if_told outage
        WORKER_LOST: outage
        RESTORE_FAILED: or_sandbox or_caller
        HISTORY_LOST IMAGE_FORGED: recreate
        DATA_UNAVAILABLE: recreate bad_snapshot
        HISTORY_UNREACHABLE: recreate cut_off retry_if_told
    """,
    ("cluster", "RESOURCE_EXHAUSTED"): """
        NO_CAPACITY RESOURCE_EXHAUSTED
        DISK_FULL: or_sandbox full retry_if_told
        IMAGE_DISK_FULL SNAPSHOT_DISK_FULL: full
        OVERLOADED: retry_if_told
        QUEUE_FULL: repeat or_sandbox no_listener
        TOO_MANY_CALLS: repeat retry_if_told
    """,
    ("cluster", "UNAVAILABLE"): """
        INDEX_INCOMPLETE USE_CONTROL_PLANE
        REGISTRY_BUSY: retry_if_told registry_down outage
        SANDBOX_GONE: or_sandbox ended not_running never_retried
        SANDBOX_LOST: ended never_retried
        LIST_INCOMPLETE NODE_UNREACHABLE NOT_LEADER NO_LEADER SANDBOX_SAVED STEP_PENDING: repeat
        STOPPING: repeat
        IDENTITY_PROVIDER_FAILED: repeat retry_if_told
        NOT_CONNECTED: repeat no_connection
        OUTCOME_UNKNOWN: repeat may_have_run
        REGION_UNREACHABLE: repeat may_have_run fails_fast
        REGISTRY_UNREACHABLE: repeat retry_if_told registry_down
        UNAVAILABLE: repeat may_have_run no_connection
    """,
    ("cluster", "DEADLINE_EXCEEDED"): """
        DEADLINE_EXCEEDED: repeat may_have_run
        WAIT_TIMEOUT: repeat
    """,
    ("cluster", "PERMISSION_DENIED"): "NODE_LOCKED_OUT",
    ("cluster", "CANCELLED"): "CANCELLED: repeat may_have_run",
    ("cluster", "UNKNOWN"): "UNKNOWN: may_have_run",
    ("cluster", "INTERNAL"): "INTERNAL: may_have_run",
}

#: Values of `Row.retry` and `PrismError.retry`.
REPEAT: Final = "repeat"
RECREATE: Final = "recreate"
#: The metadata of an error that a sandbox has caused. Its reason needs the trait "or_sandbox".
BY_SANDBOX: Final = {"origin": "sandbox"}


class Row(NamedTuple):
    """What the table says about one reason."""

    origin: Origin
    #: The name of a gRPC status code; empty if the reason has none.
    status: str = ""
    retry: str | None = None
    traits: frozenset[Trait] = frozenset()


def read_table() -> Iterator[tuple[str, Row]]:
    """Yield each reason with its row."""
    for (origin, status), text in _TABLE.items():
        for line in text.splitlines():
            names, _, rest = line.partition(":")
            words = frozenset(rest.split())
            retry = next((each for each in (REPEAT, RECREATE) if each in words), None)
            row = Row(origin, status, retry, cast("Any", words - {retry}))
            yield from ((name, row) for name in names.split())


REASONS: Final = dict(read_table())
#: An unknown reason is the cluster's, so that nobody scores it.
_UNKNOWN: Final = Row("cluster")
#: The faults of the cluster that end a sandbox, or make its results worthless.
CLUSTER_FAULTS: Final = frozenset(name for name, row in REASONS.items() if row.retry == RECREATE)


def row_of(reason: str) -> Row:
    """Return the row of a reason, also for one that only a newer release knows."""
    return REASONS.get(reason, _UNKNOWN)


def has_trait(reason: str, trait: Trait) -> bool:
    """Return whether the table gives a reason a trait."""
    return trait in row_of(reason).traits


def origin_of(reason: str, metadata: Mapping[str, str] | None = None) -> Origin:
    """Return who has caused a failure. No other function assigns blame.

    Args:
        reason: The reason of an error, a sandbox or a command.
        metadata: The metadata of an error. Its `cause` counts first, and then its `origin`.
    """
    facts = metadata or {}
    if cause := facts.get("cause"):
        return row_of(cause).origin
    stated = (each for each in get_args(Origin) if each == facts.get("origin"))
    return next(stated, row_of(reason).origin)


def reason_of_errno(code: int | None) -> str:
    """Return the reason for an error of the kernel in a file call, such as FILE_ELOOP.

    The table lists the numbers that a sandbox can cause. The others are FILE_ERROR.
    """
    reason = f"FILE_{errno.errorcode.get(code or 0)}"
    return reason if reason in REASONS else "FILE_ERROR"
