"""The audit log: who has called what, with which result. It has one JSON object per line.

The log names sandboxes, files and other objects, but has no contents: no environment variables,
commands, data or secrets. A field of a request is written only if its name is in `_TARGETS`.

Both control nodes record a forwarded call. Otherwise a client could hide by claiming to forward.
"""

import contextlib
import json
import logging
import os
import re
import time
from collections.abc import AsyncIterator, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from itertools import groupby
from typing import Any, Final, TypeAlias
from urllib.parse import unquote

import grpc
import grpc.aio
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import Message
from prism.sandbox.v1.sandbox_pb2 import BatchCreateSandboxesRequest, CreateSandboxRequest

from prism_contract.egress import NAMES_MAX, PORT_RANGES_MAX, RULES_MAX
from prism_contract.errors import InvalidArgumentError, PrismError, StartupError
from prism_contract.limits import (
    BATCH_ITEMS_MAX,
    MOUNTS_MAX,
    SECRETS_PER_SANDBOX_MAX,
    VOLUMES_PER_SANDBOX_MAX,
)
from prism_contract.model_urls import parse_model_url
from prism_contract.rpc.status import code_of
from prism_daemon_base import caller, tokens
from prism_daemon_base.log_writer import StreamWriter

logger = logging.getLogger(__name__)

Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]

#: Prefixes of the methods that only read: they change nothing, and give no control over a program.
_READS: Final = (
    "Get", "List", "Watch", "Read", "Stream", "Measure", "Stat", "Find", "Count", "Summarize",
)  # fmt: skip
_REFUSED: Final = frozenset({grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED})
#: The request fields that identify the target of a call.
_TARGETS: Final = frozenset(
    {
        "sandbox", "name", "node", "image", "volume", "exec_id", "signal", "port", "path",
        "source_path", "target_path", "target", "registry", "username", "control_node",
        "raft_address", "token", "role", "project", "node_id", "snapshot", "save_as", "model",
    }
)  # fmt: skip
#: The request fields with nested messages that can contain targets.
_REQUEST_PARTS: Final = frozenset({"start", "register", "spec", "network", "group"})
#: The lists of the objects that a sandbox gets, and the field that names such an object.
_ATTACHED: Final = {"secrets": "name", "volumes": "name", "mounts": "image"}
#: No valid request has more objects in such a list.
_ATTACHED_MAX: Final = max(MOUNTS_MAX, SECRETS_PER_SANDBOX_MAX, VOLUMES_PER_SANDBOX_MAX)
#: The fields with network rules.
_RULES: Final = frozenset({"allow", "allow_dns", "add_allow", "add_allow_dns"})
#: The targets in a spec. A batch lists their values under the plural of the name.
_BATCH_TARGETS: Final = frozenset({"image", "model"})
#: Names, rules and ports of a batch that are read, including repeated ones. This bounds the work.
_BATCH_VALUES_MAX: Final = 50_000
#: Total length of the different names and rules of a batch. This bounds the size of its line.
_BATCH_LENGTH_MAX: Final = 128 * 1024
#: The response fields that identify the object that a call has created.
_CREATED: Final = frozenset({"id", "name", "exec_id"})
_RESPONSE_PARTS: Final = frozenset({"started", "token"})
#: A token, also with a fingerprint or with some characters missing.
_TOKEN: Final = re.compile(rf"{tokens.PREFIX}[0-9A-Za-z]{{20,}}(_[0-9a-f]+)?")
#: A longer text is truncated in the log. Paths have their own limit.
_TEXT_LENGTH_MAX: Final = 300
#: The limit of Linux. With less, a caller could hide a file behind many slashes.
_PATH_LENGTH_MAX: Final = 4096
#: Rate limit for lines about refused calls, with which an attacker could otherwise fill the disk.
#: Refusals above the limit are only counted.
_REFUSALS_PER_S: Final = 100
#: A pipe or socket that takes no line in this time has stalled. Then lines wait in memory.
_READER_TIMEOUT_S: Final = 0.25


class AuditLog:
    """Writes the audit log of a process.

    Args:
        path: File to append to; "-" is the standard output.
        with_reads: Also record calls that change nothing.

    Raises:
        StartupError: The file cannot be written.
    """

    def __init__(self, path: str, *, with_reads: bool = False) -> None:
        self.with_reads = with_reads
        self._path = path
        descriptor = 1 if path == "-" else _open(path)
        self._writer = StreamWriter("audit log", descriptor, timeout_s=_READER_TIMEOUT_S)
        #: The second to which `_refusals` refers.
        self._second = 0
        #: Refused calls in that second, for the rate limit.
        self._refusals = 0
        #: Number of refused calls that were not logged because of the rate limit.
        self._skipped = 0

    def reopen(self) -> None:
        """Reopen the file after log rotation. If that fails, keep writing to the old file."""
        if self._path == "-":
            return
        try:
            new = _open(self._path, os.O_NONBLOCK)
        except StartupError as error:
            logger.error("%s", error.message)
            return
        # Keep the descriptor, because this runs in a signal handler and can interrupt a write.
        os.dup2(new, self._writer.fileno(), inheritable=False)
        os.close(new)

    def begin(self, path: str, context: Context) -> "AuditRecord":
        """Return a new audit record for a call that is starting.

        Args:
            path: "/package.Service/Method".
            context: The call.
        """
        return AuditRecord(self, path, context, is_wanted=self.with_reads or not is_read(path))

    def refuse_first_call(self, path: str, peer: str, error: PrismError) -> None:
        """Write a line about a call that was refused together with its connection."""
        fields: dict[str, object] = {
            "time": datetime.now(UTC).isoformat(timespec="milliseconds"),
            "method": path.removeprefix("/")[:_TEXT_LENGTH_MAX],
            "result": code_of(error).name,
            "reason": error.reason,
            "address": _to_address(peer),
        }
        self.write_refusal(fields)

    def write_refusal(self, fields: dict[str, object]) -> None:
        """Write a line about a refused call, unless there were too many in this second."""
        second = int(time.monotonic())
        if second != self._second:
            self._second = second
            self._refusals = 0
        self._refusals += 1
        if self._refusals > _REFUSALS_PER_S:
            self._skipped += 1
            return
        self.write(fields)

    def write(self, fields: dict[str, object]) -> None:
        """Give a line to the kernel, unless the reader has stalled. A lost line is counted."""
        if self._skipped:
            fields["skipped_refusals"] = self._skipped
            self._skipped = 0
        with contextlib.suppress(RuntimeError):  # no thread is available: the next line tries again
            self._writer.start()  # not earlier: an agent must have only one thread while it starts
        self._writer.write(json.dumps(fields, ensure_ascii=False, separators=(",", ":")) + "\n")


class AuditRecord:
    """The audit log entry of one call.

    Attributes:
        caller: The identity that makes the call; None until it is known.
    """

    def __init__(self, log: AuditLog, path: str, context: Context, *, is_wanted: bool) -> None:
        self.caller: caller.Caller | None = None
        self._log = log
        self._path = path
        self._is_wanted = is_wanted
        self._began_s = time.perf_counter()
        self._request: Message | None = None
        self._target: dict[str, object] = {}
        self._reason = ""
        self._has_response = False
        # A stream can end in another context, so read the call's context variables now.
        self._request_id = caller.request_id.get()
        self._client = caller.client.get()
        self._peer = str(context.peer())
        self._http_client = caller.forwarded_for_addresses()
        names = context.auth_context().get("x509_common_name", ())
        self._certificate = b" ".join(names).decode(errors="replace")

    def watch(self, request: Any) -> Any:
        """Record the targets of a request or of an iterator of requests, and return it."""
        if isinstance(request, Message):
            self._record_request(request)
            return request
        return self._watch_first(request) if self._is_wanted else request

    async def _watch_first(self, requests: AsyncIterator[Message]) -> AsyncIterator[Message]:
        is_first = True
        async for request in requests:
            if is_first:
                is_first = False
                self._record_request(request)
            yield request

    def _record_request(self, request: Message) -> None:
        self._request = request
        if self._is_wanted:
            _copy_fields(request, self._target, _TARGETS, _REQUEST_PARTS)
            if isinstance(request, BatchCreateSandboxesRequest):
                self._target |= _batch_targets(request.requests)

    def add_response(self, response: Any, *, is_stream: bool = False) -> None:
        """Record the first response. For a stream, also write a line that the call has started."""
        if self._has_response or not self._is_wanted:
            return
        self._has_response = True
        if isinstance(response, bytes):  # the handler has encoded it
            response = _response_type(self._path).FromString(response)
        if isinstance(response, Message):
            _copy_fields(response, self._target, _CREATED, _RESPONSE_PARTS)
            if results := getattr(response, "results", None):
                self._target["sandboxes"] = [each.sandbox.id for each in results if not each.code]
                self._target["failed"] = sum(each.code != 0 for each in results)
        if is_stream:
            self._log.write(self._fields("STARTED"))

    def add_error(self, error: PrismError | None) -> None:
        """Record the reason why the call failed."""
        self._reason = error.reason if error is not None else ""

    def end(self, code: grpc.StatusCode) -> None:
        """Write the entry if this call is audited."""
        if code in _REFUSED and not self._has_response:
            self._log.write_refusal(self._fields(code.name))
        elif self._is_wanted:
            self._log.write(self._fields(code.name))

    def _fields(self, result: str) -> dict[str, object]:
        who = self.caller or caller.identity.get()
        target = dict(self._target)
        if self._request is not None:
            current: dict[str, object] = {}
            _copy_fields(self._request, current, _TARGETS, _REQUEST_PARTS)
            target = current | target
            if current.get("sandbox") != target.get("sandbox"):
                # The handler has replaced the name of the sandbox by its id.
                target["sandbox_id"] = current["sandbox"]
        fields = {
            "time": datetime.now(UTC).isoformat(timespec="milliseconds"),
            "method": self._path.removeprefix("/"),
            "result": result,
            "reason": self._reason,
            "caller": who.name,
            "certificate": self._certificate,
            "project": who.project or "default",
            "target": target,
            "address": _to_address(self._client),
            "via": _to_address(self._peer) if self._peer != self._client else "",
            "http_client": self._http_client,
            "request_id": self._request_id,
            "duration_s": round(time.perf_counter() - self._began_s, 4),
        }
        return {name: value for name, value in fields.items() if value not in ("", {})}


def level_of(log: AuditLog | None) -> int:
    """Return what a daemon records: 0 nothing, 1 changes, 2 also reads."""
    if log is None:
        return 0
    return 2 if log.with_reads else 1


@lru_cache(maxsize=1024)
def is_read(path: str) -> bool:
    """Return whether a method changes nothing.

    Args:
        path: "/package.Service/Method".
    """
    return path.rpartition("/")[2].startswith(_READS) or not path.startswith("/prism.")


def _open(path: str, flags: int = 0) -> int:
    try:
        return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | flags, 0o600)
    except OSError as error:
        raise StartupError(f"--audit-log: cannot write {path}: {error.strerror}") from None


@lru_cache(maxsize=1024)
def _response_type(path: str) -> type[Message]:
    name = path.removeprefix("/").replace("/", ".")
    method = descriptor_pool.Default().FindMethodByName(name)
    return message_factory.GetMessageClass(method.output_type)


def _copy_fields(
    message: Message, target: dict[str, object], names: frozenset[str], parts: frozenset[str]
) -> None:
    """Copy the fields in `names` to `target`. Recurse into the nested messages in `parts`."""
    for field, value in message.ListFields():
        if isinstance(value, Message):
            if field.name in parts:
                _copy_fields(value, target, names, parts)
        elif field.name in names and isinstance(value, str | bytes | int):
            target.setdefault(field.name, _to_text(field, value))
        elif field.name in _ATTACHED and message.DESCRIPTOR.name == "SandboxSpec":
            objects = (getattr(each, _ATTACHED[field.name]) for each in value[:_ATTACHED_MAX])
            target[field.name] = [_to_text(field, each) for each in objects]
        elif field.name in _RULES:
            target[field.name] = [_rule_text(each) for each in value[: max(RULES_MAX, NAMES_MAX)]]


def _batch_targets(requests: Sequence[CreateSandboxRequest]) -> dict[str, object]:
    """Return the images, models, objects and rules that a batch of creates uses, each once."""
    found: dict[str, set[str]] = {}
    marks: dict[str, object] = {}
    count = 0
    length = 0
    for spec, _ in groupby(request.spec for request in requests[:BATCH_ITEMS_MAX]):
        if count > _BATCH_VALUES_MAX or length > _BATCH_LENGTH_MAX:
            marks["truncated"] = True
            break
        used: dict[str, Any] = {}
        _copy_fields(spec, used, _BATCH_TARGETS, _REQUEST_PARTS)
        for name in sorted(_BATCH_TARGETS.intersection(used)):
            used[f"{name}s"] = [used.pop(name)]
        for name, texts in used.items():
            known = found.setdefault(name, set())
            count += sum(1 + text.count(",") for text in texts)
            length += sum(map(len, set(texts) - known))
            known.update(texts)
    return {**{name: sorted(texts) for name, texts in found.items()}, **marks}


def _rule_text(rule: Any) -> str:
    """Return a network rule as prismctl writes it. The rule has not been validated yet."""
    ports = ",".join(
        str(each.first) if each.last in (0, each.first) else f"{each.first}-{each.last}"
        for each in rule.ports[:PORT_RANGES_MAX]
    )
    target: str = (rule.cidr if hasattr(rule, "cidr") else rule.name)[:_TEXT_LENGTH_MAX]
    if ports:
        target = f"[{target}]:{ports}" if ":" in target else f"{target}:{ports}"
    return target + {1: "/tcp", 2: "/udp"}.get(rule.protocol, "")


def _to_text(field: Any, value: str | bytes | int) -> str | int:
    if isinstance(value, bytes):
        value = value[: _PATH_LENGTH_MAX + 1].decode(errors="backslashreplace")
    if field.enum_type is not None:
        known = field.enum_type.values_by_number.get(value)
        return value if known is None else str(known.name)
    if isinstance(value, int):
        return value
    if field.name == "model":
        try:
            parse_model_url(value)
        except InvalidArgumentError:
            return "(an invalid URL)"  # its user or its query may contain a key
    length_max = _PATH_LENGTH_MAX if field.name.endswith("path") else _TEXT_LENGTH_MAX
    # Some requests have a token, and a user may pass one by mistake where a name belongs.
    text = _TOKEN.sub("(a token)", value[:length_max])
    return text if len(value) <= length_max else f"{text}…"


def _to_address(peer: str) -> str:
    """Return the address in a gRPC peer name, such as ipv4:10.0.0.1:5000."""
    kind, _, address = peer.partition(":")
    return unquote(address) if kind in ("ipv4", "ipv6") else peer
