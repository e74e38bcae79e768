"""Names from other SDKs fail with a hint, and each hint names code that exists."""

import abc
import ast
import copy
import inspect
import pickle
import re
from collections.abc import Callable
from typing import Any

import pytest

import prism_client as sdk
from prism_client import AsyncSandbox, ExecError, Result, Sandbox
from prism_client.aio.results import describe_failure
from prism_client.hints import HINTS, POSITIONAL, hint_for
from tests.rigs.fakes.prism import FakePrism

#: The classes of the variables in hints.
CLASSES = {
    "sandbox": "Sandbox",
    "files": "Files",
    "process": "Exec",
    "prism": "Prism",
    "result": "Result",
    "error": "ExecError",
}
#: Attributes that only instances have.
OF_INSTANCES = {"files": "Files", "exit_code": "Result", "result": "Result"}
OPTIONS = sdk.SandboxOptions.__annotations__.keys()
ROWS = [
    (prefix, subject, name)
    for prefix in ("", "Async")
    for subject, table in HINTS.items()
    for names in table
    for name in names.split()
]


@pytest.fixture(autouse=True)
def _use_fake(fake: FakePrism, monkeypatch: pytest.MonkeyPatch) -> None:
    fake.put("web")
    monkeypatch.setenv("PRISM_API", fake.address)


def create(**options: Any) -> None:
    with sdk.Prism() as prism:
        prism.create(**options)


def find(prefix: str, path: str) -> Any:
    """Return a class or a method, for asyncio if the prefix is "Async" and there is a twin."""
    name, _, method = path.partition(".")
    found = getattr(sdk, prefix + name, None) or getattr(sdk, name)
    return getattr(found, method) if method else found


def resolve(prefix: str, node: ast.expr) -> Any:
    """Return what an expression in a hint means. Fail if a name or an argument does not exist."""
    if isinstance(node, ast.Name):
        return find(prefix, CLASSES[node.id]) if node.id in CLASSES else getattr(sdk, node.id)
    if isinstance(node, ast.Attribute):
        owner = resolve(prefix, node.value)
        if node.attr in OF_INSTANCES and not hasattr(owner, node.attr):
            assert f"self.{node.attr} = " in inspect.getsource(owner) or (
                node.attr in owner.__dataclass_fields__
            )
            return find(prefix, OF_INSTANCES[node.attr])
        return getattr(owner, node.attr)
    assert isinstance(node, ast.Call)
    called = resolve(prefix, node.func)
    own = ["self"] if inspect.isfunction(called) else []
    keywords = {str(each.arg): each.value for each in node.keywords}
    inspect.signature(called).bind(*own, *node.args, **keywords)
    return called


def test_each_hint_names_code_that_exists_for_a_name_that_does_not() -> None:
    for prefix, subject, name in ROWS:
        if subject == "SandboxOptions":
            known = set(OPTIONS)
        elif "." in subject:
            known = set(inspect.signature(find(prefix, subject)).parameters)
        else:
            known = set(dir(find(prefix, subject)))
        assert name not in known, (subject, name)
        spellings = re.findall("`(.+?)`", hint_for(prefix + subject, [name]))
        assert spellings, (subject, name)
        for spelling in spellings:
            if argument := re.fullmatch(r"(\w+)(=.*)?", spelling):
                assert argument[1] in known, (subject, spelling)
            else:
                resolve(prefix, ast.parse(spelling, mode="eval").body)


async def test_each_wrong_name_gets_its_hint() -> None:
    for prefix, subject, name in ROWS:
        if subject == "SandboxOptions" or name == POSITIONAL:
            continue
        found = find(prefix, subject)
        hint = re.escape(hint_for(subject, [name])[:6])
        if "." in subject:
            with pytest.raises(TypeError, match=f"argument '{name}'.*{hint}"):
                await found(None, "true", **{name: 1})
            continue
        for owner in (found, found.__new__(found)):
            with pytest.raises(AttributeError, match=f"has no attribute '{name}'{hint}"):
                getattr(owner, name)


@pytest.mark.parametrize(
    ("guess", "kind", "hint"),
    [
        (lambda box: box.exec("env", envs={}), TypeError, "'envs'.*; use `env=`"),
        (lambda box: box.exec("ls", workdir="/", envs={}), TypeError, "`env=`; use `cwd=`"),
        (lambda box: box.exec("python3", "-c", "1"), TypeError, "or one list"),
        (lambda box: box.exec("ls", colour=1), TypeError, "argument 'colour'$"),
        (lambda box: box.exec(5), TypeError, "sequence of texts$"),
        (lambda box: box.exec(["ls"], bash=True), TypeError, "needs a text"),
        (lambda box: box.exec(["echo"]).returncode, AttributeError, "use `result.exit_code`"),
        (lambda box: box.colour, AttributeError, "^'Sandbox' object has no attribute 'colour'$"),
        (lambda _: create(gpu="A100"), TypeError, "no option gpu; use `devices="),
        (lambda _: create(timeout=9), TypeError, "its time to live is `ttl`"),
        (lambda _: Sandbox(template="base"), TypeError, "use `Sandbox.create"),  # type: ignore[call-arg]
        # mypy reports an `ignore` that is not needed, so it must not accept these names.
        (lambda _: Sandbox.__new__(Sandbox).kill(), AttributeError, "use `sandbox.delete"),  # type: ignore[attr-defined]
        (lambda _: AsyncSandbox.list(), AttributeError, r"use `AsyncPrism\(\).sandboxes"),  # type: ignore[attr-defined]
    ],
)
def test_a_guess_fails_with_the_usual_error(
    guess: Callable[[Any], object], kind: type[Exception], hint: str
) -> None:
    with sdk.Prism() as prism, pytest.raises(kind, match=hint):
        guess(prism.connect("web"))


def test_hints_change_nothing_else() -> None:
    result = Result(1, b"out")
    assert pickle.loads(pickle.dumps(result)) == copy.deepcopy(result) == result
    assert not hasattr(result, "returncode")
    assert not hasattr(ExecError("failed", result), "returncode")
    assert inspect.iscoroutinefunction(AsyncSandbox.exec)

    class Own(Sandbox, abc.ABC):
        def kill(self) -> str:
            return "own"

    assert Own.__new__(Own).kill() == "own"


def test_a_command_that_needs_bash_says_so() -> None:
    assert "`bash=True`" in describe_failure(Result(127, b"", b"/bin/sh: 1: source: not found\n"))
    assert "bash" not in describe_failure(Result(127, b"", b"/bin/sh: 1: make: not found\n"))
