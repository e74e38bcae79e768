"""How the gateway handles each field of E2B's requests. Unlisted fields are refused.

So a field of a later release of E2B is never accepted and ignored. `tests/providers/e2b` compares
these tables with E2B's packages, and checks that the handlers read each field.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten


@dataclass(frozen=True, slots=True)
class UnreadField:
    """A field that no handler reads.

    Attributes:
        reason: Why it is refused, and what to do.
        unless: Values that are accepted, because they ask for what Prism always does.
    """

    reason: str
    unless: tuple[object, ...] = ()


#: The fields of an object by name. None means that a handler reads the field. A mapping means that
#: the field is an object, or a list of objects, with these fields.
Fields = Mapping[str, "UnreadField | Fields | None"]


@dataclass(frozen=True, slots=True)
class Call:
    """The parameters in the URL of a call of the REST API, and the fields of its body."""

    query: Fields = field(default_factory=dict)
    body: Fields = field(default_factory=dict)


def check_fields(given: Mapping[str, Any], known: Fields, prefix: str = "") -> None:
    """Check that Prism does what each field asks for. A field that is null asks for nothing.

    Raises:
        InvalidArgumentError: A field is unknown, or refused.
    """
    for name, value in given.items():
        rule = known.get(name, _UNKNOWN)
        path = prefix + (name if name in known else shorten(name))
        if value is None or rule is None:
            continue
        if isinstance(rule, UnreadField):
            if value not in rule.unless:
                raise InvalidArgumentError(f"{path}: {rule.reason}", field=path)
            continue
        for each in value if isinstance(value, list) else [value]:
            if isinstance(each, dict):  # the handler refuses other types
                check_fields(each, rule, f"{path}.")


def _handled(*names: str) -> Fields:
    return dict.fromkeys(names)


_UNKNOWN: Final = UnreadField("Prism does not know this field; leave it out, or upgrade Prism")
#: Prism supports both values of this field, true and false.
_EITHER: Final = UnreadField("must be true or false", (True, False))
_TEAM: Final = {"teamID": UnreadField("the API key chooses the project; leave it out", ("",))}
_PAGE: Final = _handled("limit", "nextToken")
_SIZES: Final = _handled("cpuCount", "memoryMB")

# ── The REST API ─────────────────────────────────────────────────────────────────────────────────

_EGRESS: Final[Fields] = {
    **_handled("allowOut", "denyOut"),
    "dnsServers": UnreadField("the node resolves the names of allowOut; leave it out", ([],)),
    "egressProxy": UnreadField(
        "Prism has no SOCKS proxy; set the proxy in the sandbox's variables"
    ),
    "rules": UnreadField("Prism modifies requests only for secrets; see `prismctl secret`", ({},)),
}
_CREATE: Final = Call(
    body={
        **_handled(
            "templateID", "timeout", "secure", "metadata", "envVars", "allow_internet_access"
        ),
        **_handled("autoPause", "autoPauseMemory", "pausedRetentionSeconds"),
        **_SIZES,
        "autoResume": _handled("enabled"),
        "volumeMounts": _handled("name", "path"),
        "network": {
            **_EGRESS,
            **_handled("allowPublicTraffic", "maskRequestHost"),
            "exposeLocalhostPorts": UnreadField(
                "the gateway reaches all ports; set allowPublicTraffic to false", (True,)
            ),
            "httpsPorts": UnreadField("the gateway uses no TLS for ports; serve plain HTTP", ([],)),
        },
        "mcp": UnreadField("Prism does not have E2B's MCP servers; start yours with a command"),
        "iam": UnreadField("sandboxes have no identity for other services; leave it out", ({},)),
    }
)
_LIST: Final = Call(
    query={**_PAGE, **_handled("metadata", "state", "order", "startedAfter", "template")}
)
_RESUME: Final = Call(body={**_SIZES, **_handled("timeout", "memory", "autoPause")})
_NEW_FILE: Final = Call(query=_handled("path", "uid", "gid", "mode", "force"))
_FILE: Final = Call(query=_handled("path"))
_TEMPLATES: Final = Call(query={**_PAGE, **_TEAM})

#: The calls with parameters or fields, by method and path.
CALLS: Final[Mapping[str, Call]] = {
    "POST /sandboxes": _CREATE,
    "POST /v2/sandboxes": _CREATE,
    "GET /sandboxes": _LIST,
    "GET /v2/sandboxes": _LIST,
    "POST /sandboxes/{id}/connect": _RESUME,
    "POST /v2/sandboxes/{id}/connect": _RESUME,
    "POST /sandboxes/{id}/resume": _RESUME,
    "POST /sandboxes/{id}/timeout": Call(body=_handled("timeout")),
    "POST /sandboxes/{id}/refreshes": Call(body=_handled("duration")),
    # The gateway needs no guest daemon, so the guest's health does not matter.
    "POST /sandboxes/{id}/pause": Call(body={"memory": None, "requireHealthyGuest": _EITHER}),
    "PUT /sandboxes/{id}/paused-retention": Call(body=_handled("pausedRetentionSeconds")),
    "PUT /sandboxes/{id}/network": Call(body={**_EGRESS, "allow_internet_access": None}),
    "POST /sandboxes/{id}/fork": Call(body=_handled("count", "timeout")),
    "GET /sandboxes/{id}/metrics": Call(query=_handled("start", "end")),
    "POST /sandboxes/{id}/snapshots": Call(body=_handled("name", "memory")),
    "GET /snapshots": Call(query={**_PAGE, **_handled("sandboxID", "name")}),
    "POST /v3/templates": Call(
        body={
            **_handled("name", "alias", "tags", "maxCpuCount", "maxMemoryMB", "minFreeDiskMb"),
            **_SIZES,
            **_TEAM,
        }
    ),
    "POST /v2/templates/{name}/builds/{build}": Call(
        body={
            **_handled("fromImage", "fromTemplate", "force", "startCmd", "readyCmd"),
            "fromImageRegistry": UnreadField(
                "store the credentials with `prismctl image login`, and use from_image"
            ),
            "steps": {
                **_handled("type", "args", "filesHash", "force"),
                # These are upload options of E2B's SDKs. The gateway always requests the upload.
                **dict.fromkeys(("forceUpload", "resolveSymlinks", "gzip"), _EITHER),
            },
        }
    ),
    "GET /templates/{name}/builds/{build}/status": Call(
        query=_handled("logsOffset", "limit", "level")
    ),
    "GET /templates/{name}/builds": Call(
        query={
            **_PAGE,
            "tags": None,
            "statuses": UnreadField("only builds that are ready are listed", ("ready",)),
        }
    ),
    "GET /templates/{name}": Call(query=_PAGE),
    "GET /templates": _TEMPLATES,
    "GET /v2/templates": _TEMPLATES,
    "POST /templates/tags": Call(body=_handled("target", "tags")),
    "DELETE /templates/tags": Call(body=_handled("name", "tags")),
    "POST /volumes": Call(body=_handled("name")),
    "GET /volumecontent/{id}/path": _FILE,
    "PATCH /volumecontent/{id}/path": Call(_FILE.query, _handled("uid", "gid", "mode")),
    "DELETE /volumecontent/{id}/path": _FILE,
    "GET /volumecontent/{id}/dir": Call(query=_handled("path", "depth")),
    "POST /volumecontent/{id}/dir": _NEW_FILE,
    "GET /volumecontent/{id}/file": _FILE,
    "PUT /volumecontent/{id}/file": _NEW_FILE,
}

#: The calls that Prism does not support, grouped by the advice for the user.
NOT_OFFERED: Final[Mapping[str, tuple[str, ...]]] = {
    "ask for the metrics of each sandbox": ("GET /sandboxes/metrics",),
    "use `prismctl logs`": ("GET /sandboxes/{id}/logs", "GET /v2/sandboxes/{id}/logs"),
    "use `prismctl sandbox explain`": ("GET /unstable/sandboxes/{id}/record",),
    "use `prismctl secret`": (
        "GET /secrets",
        "POST /secrets",
        "GET /secrets/{id}",
        "POST /secrets/{id}",
        "DELETE /secrets/{id}",
    ),
    "ask for the list of tags": (
        "GET /templates/{name:path}/tags/count",
        "GET /templates/{name:path}/tags/exists",
        "GET /templates/{name:path}/tags/groups",
        "GET /templates/{name:path}/tags/{tag}/assignments",
    ),
    "the status of the build has its output": ("GET /templates/{name:path}/builds/{build}/logs",),
    "use the template `base`": ("GET /default-templates",),
    "only an operator can share images between projects": (
        "PATCH /templates/{name:path}",
        "PATCH /v2/templates/{name:path}",
    ),
}

# ── envd ─────────────────────────────────────────────────────────────────────────────────────────

_TAG: Final = UnreadField("commands have no tags here; use the pid", ("",))
_COMMAND: Final[Fields] = {"process": {"pid": None, "tag": _TAG}}
_TERMINAL: Final[Fields] = {"pty": {"size": _handled("rows", "cols")}}
_INPUT: Final[Fields] = {"input": _handled("stdin", "pty")}
#: All volumes are local, so each directory can be watched.
_WATCH: Final[Fields] = {
    **_handled("path", "recursive", "includeEntry"),
    "allowNetworkMounts": _EITHER,
}

#: The fields of the messages of the Connect protocol, by path.
MESSAGES: Final[Mapping[str, Fields]] = {
    "/process.Process/Start": {
        **_TERMINAL,
        "process": _handled("cmd", "args", "envs", "cwd"),
        "stdin": None,
        "tag": _TAG,
    },
    "/process.Process/List": {},
    "/process.Process/Connect": _COMMAND,
    "/process.Process/Update": {**_COMMAND, **_TERMINAL},
    "/process.Process/SendInput": {**_COMMAND, **_INPUT},
    "/process.Process/StreamInput": {"start": _COMMAND, "data": _INPUT, "keepalive": {}},
    "/process.Process/SendSignal": {**_COMMAND, "signal": None},
    "/process.Process/CloseStdin": _COMMAND,
    "/filesystem.Filesystem/Stat": _handled("path"),
    "/filesystem.Filesystem/ListDir": _handled("path", "depth"),
    "/filesystem.Filesystem/MakeDir": _handled("path"),
    "/filesystem.Filesystem/Move": _handled("source", "destination"),
    "/filesystem.Filesystem/Remove": _handled("path"),
    "/filesystem.Filesystem/WatchDir": _WATCH,
    "/filesystem.Filesystem/CreateWatcher": _WATCH,
    "/filesystem.Filesystem/GetWatcherEvents": _handled("watcherId"),
    "/filesystem.Filesystem/RemoveWatcher": _handled("watcherId"),
}
