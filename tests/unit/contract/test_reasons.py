"""The table of reasons agrees with the source, and each failure says whose it is."""

import ast
import errno
import functools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

import grpc
import grpc.aio
import pytest

from prism_agent.guest.files.errors import translate_os_errors
from prism_client.errors import ClientError
from prism_contract import errors
from prism_contract.causes import Condition
from prism_contract.errors import DiskFullError, PrismError, SandboxGoneError, WrongStateError
from prism_contract.reasons import BY_SANDBOX, REASONS, Trait, has_trait, read_table
from prism_contract.rpc.status import RemoteError, code_of, from_rpc_error, to_status
from prism_daemon_base.grpc_server.connection import TOO_MANY_CALLS
from prism_daemon_base.grpc_server.headers import parse_status

_ROOT = Path(__file__).parents[3]
_NAME = re.compile("[A-Z][A-Z_0-9]*[A-Z]")
_FRONT_ENDS = ("prism_client", "prism_cli", "prism_gateway")
#: Reasons that servers send with a second status, on which released clients rely.
_SECOND_STATUSES = {("HISTORY_UNREACHABLE", "NOT_FOUND"), ("USE_CONTROL_PLANE", "UNAUTHENTICATED")}


@functools.cache
def read_source() -> dict[Path, str]:
    files = (each for each in _ROOT.glob("prism_*/**/*.py") if each.name != "reasons.py")
    return {each.relative_to(_ROOT): each.read_text() for each in files}


@functools.cache
def list_nodes() -> list[tuple[Path, ast.AST]]:
    """Return the syntax nodes of all files that can name a reason."""
    texts = read_source().items()
    trees = ((path, ast.parse(text)) for path, text in texts if re.search("reason|origin", text))
    kinds = (ast.Call, ast.Assign, ast.AnnAssign, ast.Compare)
    return [(path, it) for path, tree in trees for it in ast.walk(tree) if isinstance(it, kinds)]


def names_in(node: ast.AST) -> Iterator[str]:
    """Yield the strings of capital letters that an expression can have as its value or items."""
    match node:
        case ast.Constant(str(text)) if _NAME.fullmatch(text):
            yield text
        case ast.IfExp(body=first, orelse=second):
            yield from (*names_in(first), *names_in(second))
        case ast.BoolOp(values=items) | ast.Tuple(items) | ast.Set(items) | ast.List(items):
            yield from (name for item in items for name in names_in(item))
        case ast.Call(ast.Name("frozenset"), [items]):
            yield from names_in(items)


def is_reason(node: ast.AST) -> bool:
    return getattr(node, "attr", getattr(node, "id", "")) == "reason"


def find_reasons(node: ast.AST) -> Iterator[str]:
    """Yield the reasons that a statement sets, or that an expression passes or compares."""
    match node:
        case ast.Call(keywords=keywords):
            yield from (
                it for each in keywords if each.arg == "reason" for it in names_in(each.value)
            )
        case ast.Assign([target, *_], value) | ast.AnnAssign(target, _, value) if value:
            if is_reason(target):
                yield from names_in(value)
        case ast.Compare(left, _, [right]) if is_reason(left):
            yield from names_in(right)


def list_raises() -> Iterator[tuple[type[PrismError], str, str]]:
    """Yield the class, reason and source of each new error of `errors` with a fixed reason."""
    for _, node in list_nodes():
        if not isinstance(node, ast.Call):
            continue
        kind = getattr(errors, getattr(node.func, "attr", getattr(node.func, "id", "")), None)
        if isinstance(kind, type) and issubclass(kind, PrismError):
            given = [ast.unparse(each.value) for each in node.keywords if each.arg == "reason"]
            reason = given[0].strip("'_").rpartition(".")[2] if given else kind.reason
            if reason in REASONS:
                yield kind, reason, ast.unparse(node)


def test_table_has_each_reason_once_with_known_words() -> None:
    assert len(list(read_table())) == len(REASONS)
    assert {trait for row in REASONS.values() for trait in row.traits} == set(get_args(Trait))
    assert {row.status for row in REASONS.values()} <= {"", *grpc.StatusCode.__members__}


def test_table_has_each_reason_of_the_source() -> None:
    found = {reason for _, node in list_nodes() for reason in find_reasons(node)}
    text = "\n".join(read_source().values())
    found |= set(re.findall(r'^_?([A-Z_]+): Final = "\1"', text, re.M))
    assert len(found) > 150
    assert found - REASONS.keys() == {"HTTP_REQUEST", "WRONG_VERSION_NUMBER"}  # of ssl.SSLError


def test_source_has_each_reason_of_the_table() -> None:
    known = set(re.findall(r'"([A-Z_]+)"', "\n".join(read_source().values())))
    known |= {*grpc.StatusCode.__members__, *(f"FILE_{it}" for it in errno.errorcode.values())}
    assert REASONS.keys() - known == {"FILE_ERROR"}


def test_errors_are_raised_with_the_status_of_the_table() -> None:
    raised = {(reason, REASONS[kind.reason].status) for kind, reason, _ in list_raises()}
    assert {each for each in raised if REASONS[each[0]].status != each[1]} == _SECOND_STATUSES


def test_errors_state_only_origins_that_the_table_allows() -> None:
    stated = {
        (reason, origin or "sandbox")
        for _, reason, source in list_raises()
        for origin in re.findall(r"BY_SANDBOX|'origin': '(\w+)'", source)
    }
    assert stated
    assert not [each for each in stated if not has_trait(each[0], f"or_{each[1]}")]


def test_front_ends_keep_no_lists_of_reasons() -> None:
    lists = [
        f"{path}:{node.lineno}"
        for path, node in list_nodes()
        if path.parts[0] in _FRONT_ENDS
        and isinstance(node, ast.Assign | ast.AnnAssign)
        and node.value is not None
        and not isinstance(node.value, ast.IfExp)
        and len(REASONS.keys() & set(names_in(node.value))) > 1
    ]
    assert not lists, "give these reasons a trait in prism_contract/reasons.py"


@pytest.mark.parametrize(
    ("error", "origin"),
    [
        (Condition("a", "STOPPED", "OUT_OF_MEMORY").explain(SandboxGoneError("")), "sandbox"),
        (Condition("a", "STOPPED", "").explain(SandboxGoneError("")), "caller"),
        (Condition("a", "LOST", "NODE_LOST").explain(SandboxGoneError("")), "cluster"),
        (DiskFullError(""), "cluster"),
        (DiskFullError("", metadata=BY_SANDBOX), "sandbox"),
        (PrismError("", reason="FILE_ESTALE"), "cluster"),
        (PrismError("", reason="NEW", metadata={"origin": "nobody"}), "cluster"),
    ],
)
def test_a_client_learns_the_origin(error: PrismError, origin: str) -> None:
    received = RemoteError(to_status(error))
    assert error.origin == received.origin == received.metadata["origin"] == origin


@pytest.mark.parametrize(
    ("code", "reason", "origin"),
    [
        (errno.ELOOP, "FILE_ELOOP", "sandbox"),
        (errno.EIO, "FILE_EIO", "cluster"),
        (errno.ESTALE, "FILE_ERROR", "cluster"),
        (errno.EHOSTDOWN, "FILE_ERROR", "cluster"),
        (4000, "FILE_ERROR", "cluster"),
    ],
)
def test_only_listed_error_numbers_blame_the_sandbox(code: int, reason: str, origin: str) -> None:
    with pytest.raises(WrongStateError) as raised, translate_os_errors("/a"):
        raise OSError(code, "")
    assert raised.value.reason == reason
    assert raised.value.origin == origin


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (ClientError("", reason="NO_SUITABLE_NODE"), "FAILED_PRECONDITION"),
        (
            ClientError("", reason="WAIT_TIMEOUT", metadata={"cause": "NO_ROOM"}),
            "DEADLINE_EXCEEDED",
        ),
        # Failed starts. A full disk must not look like a rate limit.
        (ClientError("", reason="DISK_FULL", metadata={"cause": "DISK_FULL"}), "INTERNAL"),
        (WrongStateError("", reason="DISK_FULL"), "FAILED_PRECONDITION"),
        (PrismError("", reason="NEW"), "INTERNAL"),
    ],
)
def test_status_comes_from_the_class_and_else_from_the_reason(
    error: PrismError, status: str
) -> None:
    assert code_of(error).name == status


def test_the_refusal_of_a_full_server_gets_a_reason_and_a_delay() -> None:
    sent = parse_status(TOO_MANY_CALLS)
    assert sent is not None
    empty = grpc.aio.Metadata()
    error = from_rpc_error(grpc.aio.AioRpcError(sent.code, empty, empty, sent.message))
    assert error.reason == "TOO_MANY_CALLS"
    assert error.retry_after_s
