"""The programs of the code interpreter, without a sandbox around them."""

import ast
import http.client
import http.server
import importlib.util
import json
import queue
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock

import pytest

import prism_gateway.e2b.interpreter.programs as programs

Event = dict[str, Any]
FOLDER = Path(programs.__path__[0])


@pytest.fixture(autouse=True)
def temporary_files(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Let the programs write here: they are killed at the end, so they leave their files."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))


@pytest.fixture(scope="module")
def server() -> ModuleType:
    return load("server")


def load(name: str) -> ModuleType:
    """Return a program as a module."""
    spec = importlib.util.spec_from_file_location(f"interpreter_{name}", FOLDER / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


class Cells:
    """A context, and the code that runs in it."""

    def __init__(self, context: Any) -> None:
        self.context = context

    def run(self, code: str, **environment: str) -> list[Event]:
        """Return the events without times and the number at the end."""
        found = self.context.run(code, environment, lambda: True)
        *events, last = (each for each in found if each["type"] != "keepalive")
        assert last["type"] in ("number_of_executions", "error")
        return [{k: v for k, v in each.items() if k != "timestamp"} for each in events]

    def print(self, code: str, **environment: str) -> str:
        """Return what the code prints. It must not fail."""
        events = self.run(code, **environment)
        assert {each["type"] for each in events} <= {"stdout"}
        return "".join(each["text"] for each in events)


@pytest.fixture
def bash(server: ModuleType, tmp_path: Path) -> Iterator[Cells]:
    context = server.Context("bash", str(tmp_path))
    yield Cells(context)
    context.stop()


def test_bash_keeps_variables_functions_and_the_directory(bash: Cells, tmp_path: Path) -> None:
    (tmp_path / "a b").mkdir()
    code = "cd 'a b'; x=$'1\\n2'; list=(3 '4 5'); export Y=6; greet() { echo \"hi $1\"; }"
    assert bash.run(code) == []
    assert bash.print('pwd; echo "$x" "${list[1]}"; greet you; sh -c "echo $Y"') == (
        f"{tmp_path}/a b\n1\n2 4 5\nhi you\n6\n"
    )


def test_bash_forgets_the_environment_of_a_cell(
    server: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WORD", "global")
    cells = Cells(server.Context("bash", str(tmp_path)))
    assert cells.print("echo $WORD $OTHER") == "global\n"
    assert cells.print("echo $WORD $OTHER", WORD="own one", OTHER="2") == "own one 2\n"
    assert cells.print("echo $WORD $OTHER") == "global\n"
    cells.context.stop()


def test_bash_keeps_its_state_after_an_error_and_an_interruption(bash: Cells) -> None:
    *_, error = bash.run("x=1; exit 3")
    assert error["value"] == "exit status 3"
    timer = threading.Timer(0, bash.context.interrupt)
    timer.start()
    timer.join()  # nothing runs yet, so this must not end the context
    results: list[Event] = []
    for event in bash.context.run("y=2; echo $$; while :; do sleep 1; done", {}, lambda: True):
        results.append(event)
        if event["type"] == "stdout":
            bash.context.interrupt()
    assert [each["type"] for each in results][-1] == "number_of_executions"
    assert bash.print("echo $x") == "1\n"


def test_python_without_packages(server: ModuleType, tmp_path: Path) -> None:
    cells = Cells(server.Context("python", str(tmp_path)))
    cells.run("import os\nx = 6")
    result = {"type": "result", "text": "42", "is_main_result": True}
    [found] = cells.run("x * 7")
    assert {name: found[name] for name in result} == result
    assert cells.print("print(os.environ['WORD'])", WORD="a b") == "a b\n"
    assert cells.print("print(os.environ.get('WORD'))") == "None\n"
    [error] = cells.run("1 / 0")
    assert (error["type"], error["name"]) == ("error", "ZeroDivisionError")
    cells.context.stop()


def test_a_language_without_a_kernel_is_refused(server: ModuleType, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="brainfuck needs its Jupyter kernel"):
        server.Context("brainfuck", str(tmp_path))


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """The module for Jupyter kernels, without the packages that it needs."""
    for name in ("jupyter_client", "jupyter_client.connect", "jupyter_client.kernelspec"):
        monkeypatch.setitem(sys.modules, name, MagicMock())
    return load("kernel")


def test_python_kernels_get_variables_with_any_characters(kernel: ModuleType) -> None:
    for text in ("a b", "\N{GRINNING FACE}", "\"'\\\n\x01{}"):
        assert ast.literal_eval(kernel.to_literal(text)) == text


def test_a_kernel_that_does_not_answer_is_ended(
    kernel: ModuleType, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    spec = {"argv": ["sleep", "60"], "language": "slow"}
    kernel.KernelSpecManager().get_all_specs.return_value = {"slow": {"spec": spec}}
    kernel.BlockingKernelClient().get_iopub_msg.side_effect = queue.Empty
    monkeypatch.setattr(kernel, "START_S", 0)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(SystemExit, match="does not answer"):
        kernel.KernelRunner("slow", print)
    assert not list(tmp_path.iterdir())


def test_default_context_comes_first(server: ModuleType, tmp_path: Path) -> None:
    contexts = server.Contexts()
    own = contexts.create("bash", str(tmp_path))
    listed = contexts.list()
    assert listed[-1] is own
    assert [each.language for each in listed] == ["python", "bash"]
    for each in listed:
        each.stop()
    assert own.process.returncode is not None  # killed, or it has ended with its input


@pytest.fixture
def client(server: ModuleType) -> Iterator[http.client.HTTPConnection]:
    """A client of the server. At the end, all contexts are stopped."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), server.Handler) as listener:
        threading.Thread(target=listener.serve_forever, daemon=True).start()
        client = http.client.HTTPConnection("127.0.0.1", listener.server_port)
        yield client
        client.close()
        listener.shutdown()
    for context in server.CONTEXTS.all.values():
        context.stop()
    server.CONTEXTS.all.clear()


def execute(client: http.client.HTTPConnection, **body: object) -> http.client.HTTPResponse:
    client.request("POST", "/execute", json.dumps(body))
    return client.getresponse()


def read_events(answer: http.client.HTTPResponse) -> list[Event]:
    return [json.loads(line) for line in answer.read().splitlines()]


def test_a_client_sees_whether_an_answer_is_complete(client: http.client.HTTPConnection) -> None:
    answer = execute(client, code="echo hi", language="bash")
    # Without a length, an answer that was cut off would look like a complete one.
    assert answer.getheader("Transfer-Encoding") == "chunked"
    assert [each["type"] for each in read_events(answer)] == ["stdout", "number_of_executions"]


@pytest.mark.parametrize(
    "body", [{}, {"code": {"language": "bash"}}, {"code": "1", "context_id": "a", "language": "r"}]
)
def test_wrong_requests_run_no_code(
    client: http.client.HTTPConnection, body: dict[str, object]
) -> None:
    answer = execute(client, **body)
    assert answer.status == 400
    assert answer.read()


def test_an_answer_begins_before_python_has_started(
    server: ModuleType, client: http.client.HTTPConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_start = threading.Event()

    def create(_language: str, _cwd: None) -> None:
        may_start.wait()
        raise ValueError("the kernel does not answer")

    monkeypatch.setattr(server.CONTEXTS, "create", create)
    client.timeout = 30
    try:
        answer = execute(client, code="1")
    finally:
        may_start.set()
    [error] = read_events(answer)
    assert (error["type"], error["value"]) == ("error", "the kernel does not answer")


def test_silent_code_keeps_its_connection(
    server: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "KEEPALIVE_S", 0)
    context = server.Context("bash", str(tmp_path))
    done = tmp_path / "done"
    kinds = []
    for event in context.run("until [ -e done ]; do sleep 0.01; done", {}, lambda: True):
        kinds.append(event["type"])
        done.touch()
    context.stop()
    assert kinds[0] == "keepalive"
    assert kinds[-1] == "number_of_executions"
