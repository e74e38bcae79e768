"""The programs of the code interpreter, without a sandbox around them."""

import ast
import datetime
import http.client
import http.server
import importlib
import io
import json
import queue
import runpy
import socket
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from prism_gateway.e2b.interpreter.programs import server

Event = dict[str, Any]


@pytest.fixture(autouse=True)
def temporary_files(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Let the programs write here: they are killed at the end, so they leave their files."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))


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
def bash(tmp_path: Path) -> Iterator[Cells]:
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


@pytest.mark.parametrize(
    ("language", "code"),
    [("bash", "echo $WORD"), ("python", "import os; print(os.environ['WORD'])")],
)
def test_the_environment_of_a_cell_is_forgotten(
    language: str, code: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WORD", "global")
    cells = Cells(server.Context(language, str(tmp_path)))
    assert [cells.print(code, WORD="own one"), cells.print(code)] == ["own one\n", "global\n"]
    cells.context.stop()


def test_bash_keeps_its_state_after_an_error_and_an_interruption(bash: Cells) -> None:
    *_, error = bash.run("x=1; exit 3")
    assert error["value"] == "exit status 3"
    bash.context.interrupt()  # nothing runs, so this must not end the context
    for event in bash.context.run("y=2; echo $$; while :; do sleep 1; done", {}, lambda: True):
        if event["type"] == "stdout":
            bash.context.interrupt()
    assert bash.print("echo $x") == "1\n"


def test_bash_keeps_its_state_if_it_is_killed_while_it_saves_the_next_one(bash: Cells) -> None:
    bash.run("x=1")
    bash.run("declare() { kill -KILL $$; }")
    assert bash.print("echo $x") == "1\n"


def test_a_language_without_a_kernel_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="brainfuck needs its Jupyter kernel"):
        server.Context("brainfuck", str(tmp_path))


def test_a_kernel_gets_any_characters_and_is_ended_if_it_does_not_answer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("jupyter_client", "jupyter_client.connect", "jupyter_client.kernelspec"):
        monkeypatch.setitem(sys.modules, name, MagicMock())
    kernel = importlib.import_module("prism_gateway.e2b.interpreter.programs.kernel")
    text = "\N{GRINNING FACE} \"'\\\n\x01{}"
    assert ast.literal_eval(kernel.to_literal(text)) == text
    spec = {"argv": ["sleep", "60"], "language": "slow"}
    kernel.KernelSpecManager().get_all_specs.return_value = {"slow": {"spec": spec}}
    kernel.BlockingKernelClient().get_iopub_msg.side_effect = queue.Empty
    monkeypatch.setattr(kernel, "START_TIMEOUT_S", 0)
    with pytest.raises(SystemExit, match="does not answer"):
        kernel.KernelRunner("slow", print)


def test_an_answer_begins_before_python_has_started(monkeypatch: pytest.MonkeyPatch) -> None:
    may_start = threading.Event()

    def create(_language: str, _cwd: None) -> None:
        may_start.wait(60)
        raise ValueError("the kernel does not answer")

    monkeypatch.setattr(server.CONTEXTS, "create", create)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), server.Handler) as listener:
        threading.Thread(target=listener.handle_request).start()
        client = http.client.HTTPConnection("127.0.0.1", listener.server_port, timeout=30)
        client.request("POST", "/execute", '{"code": "1"}')
        with client.getresponse() as answer:
            may_start.set()
            # Otherwise an answer that was cut off would look like a complete one.
            assert answer.getheader("Transfer-Encoding") == "chunked"
            assert json.load(answer)["value"] == "the kernel does not answer"


def test_silent_code_keeps_its_connection(
    bash: Cells, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "KEEPALIVE_S", 0)
    kinds = []
    for event in bash.context.run("until [ -e done ]; do sleep 0.01; done", {}, lambda: True):
        kinds.append(event["type"])
        (tmp_path / "done").touch()
    assert kinds[0] == "keepalive"
    assert kinds[-1] == "number_of_executions"


@pytest.fixture
def python(tmp_path: Path) -> Iterator[Cells]:
    context = server.Context("python", str(tmp_path))
    yield Cells(context)
    context.stop()


def test_cells_of_python_run_as_in_a_notebook(python: Cells) -> None:
    text = "\n![a](b)\n \n"
    assert python.print(f'x = """{text}"""\n!echo a\\\'\nprint(x)') == f"a'\n{text}\n"
    assert python.print("  if (1\n    != 2):\n    !echo a\n    !echo b") == "a\nb\n"
    assert python.run("!echo a\n1 +")[0]["name"] == "SyntaxError"


def test_cells_can_pickle_their_classes(python: Cells) -> None:
    assert python.run("import pickle\nclass A: pass\ndata = pickle.dumps(A())") == []


def test_cells_can_redirect_their_output(python: Cells) -> None:
    assert python.run("import os; x = os.dup2(os.open(os.devnull, os.O_WRONLY), 1)") == []


def test_cells_of_bash_can_be_large(bash: Cells) -> None:
    assert bash.print(f"x={'a' * 200_000}; echo ${{#x}}") == "200000\n"


def test_cells_end_with_their_process_although_its_child_runs(python: Cells) -> None:
    code = "import os, signal; os._exit(1) if os.fork() else signal.pause()"
    *_, last = python.context.run(code, {}, lambda: True)
    assert last["name"] == "Ended"


def test_cells_end_at_a_restart(python: Cells) -> None:
    events = python.context.run("import signal; print(); signal.pause()", {}, lambda: True)
    next(events)
    restart = threading.Thread(target=python.context.restart)
    restart.start()
    assert list(events)[-1]["name"] == "Ended"
    restart.join()
    assert python.print("print(1)") == "1\n"


def abandon(cells: Cells, code: str) -> threading.Thread:
    """Run code for a client that disconnects at the first output."""
    has_gone = threading.Event()

    def run() -> None:
        for event in cells.context.run(code, {}, lambda: not has_gone.is_set()):
            if event["type"] == "stdout":
                has_gone.set()

    thread = threading.Thread(target=run)
    thread.start()
    has_gone.wait()
    return thread


IGNORES_INTERRUPTS = "import signal, time; signal.signal(2, signal.SIG_IGN); print(1)\n"


@pytest.mark.parametrize("rest", ["sum(range(10**15))", "while True: print(1); time.sleep(0.01)"])
def test_a_stuck_cell_is_ended_for_the_next_one_which_says_so(
    python: Cells, rest: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "INTERRUPT_GRACE_S", 0)
    stuck = abandon(python, IGNORES_INTERRUPTS + rest)
    notice, result = python.run("6 * 7")
    stuck.join()
    assert notice == {"type": "stderr", "text": server.NOTICE.format(server.STUCK)}
    assert result["text"] == "42"
    assert python.run("pass") == []


def test_a_late_cell_keeps_the_variables_if_no_other_one_waits(
    python: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "INTERRUPT_GRACE_S", 0)
    monkeypatch.setattr(server, "CLIENT_CHECK_S", 0.01)
    abandon(python, f"{IGNORES_INTERRUPTS}time.sleep(0.3); x = 6").join()
    assert python.print("print(x)") == "6\n"


def test_the_next_cell_says_that_the_process_has_ended(python: Cells) -> None:
    python.run("x = 6")
    python.context.stop()
    notice, error = python.run("x")
    assert notice["text"] == server.NOTICE.format(server.ENDED)
    assert notice["text"] in error["value"]
    assert notice["text"] in error["traceback"]


def test_the_next_server_keeps_the_contexts_and_reports_their_lost_variables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start_server() -> Any:
        monkeypatch.setattr(server, "CONTEXTS", server.Contexts())
        server.CONTEXTS.load(str(tmp_path / "contexts.json"))
        return server.CONTEXTS

    contexts = start_server()
    default = contexts.find(None, "python")
    used, unused = (contexts.create("bash", str(tmp_path)) for _ in range(2))
    for each in (default, used):
        assert Cells(each).run("x=1") == []
    for each in (default, used, unused):
        each.stop()
    start_server().save()  # this server runs no cell, so it cannot report the loss
    contexts = start_server()
    notice = {"type": "stderr", "text": server.NOTICE.format(server.RESTARTED)}
    assert Cells(contexts.find(None, "python")).run("pass") == [notice]
    assert Cells(contexts.find(used.id, None)).run("true") == [notice]
    assert Cells(contexts.find(unused.id, None)).print("pwd") == f"{tmp_path}\n"
    for each in contexts.list():
        each.stop()


def test_a_truncated_result_ends_its_context() -> None:
    events: queue.Queue[Event] = queue.Queue()
    server.Context.read_results(io.StringIO('{"type": "res'), events)
    assert events.get_nowait() == {"type": "ended"}


def test_the_environment_of_a_bash_cell_only_hides_earlier_variables(bash: Cells) -> None:
    bash.run("export WORD=earlier")
    assert bash.print("echo $WORD", WORD="secret") == "secret\n"
    assert bash.print("echo $WORD; declare -p | grep 'secre[t]' || true") == "earlier\n"


def test_a_cell_that_waits_for_another_keeps_its_connection_or_is_dropped(
    bash: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "KEEPALIVE_S", 0)
    first = bash.context.run("echo a", {}, lambda: True)
    next(first)
    answers = iter((True, False))
    assert list(bash.context.run("echo b", {}, lambda: next(answers))) == [{"type": "keepalive"}]
    assert list(first)[-1]["execution_count"] == 1


def test_a_kernel_for_python_needs_no_command_with_the_name_python(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("jupyter_client", "jupyter_client.connect", "jupyter_client.kernelspec"):
        monkeypatch.setitem(sys.modules, name, MagicMock())
    kernel = importlib.import_module("prism_gateway.e2b.interpreter.programs.kernel")
    spec = {"argv": ["python", "-m", "ipykernel_launcher"], "language": "python"}
    monkeypatch.setattr(kernel, "find_kernel", lambda _: spec)
    monkeypatch.setattr(kernel.subprocess, "Popen", lambda command, **_: sys.exit(command[0]))
    with pytest.raises(SystemExit) as started:
        kernel.KernelRunner("python", print)
    assert started.value.code == sys.executable


def serve(request: bytes) -> bytes:
    """Return all that the server sends on a connection."""
    client, connection = socket.socketpair()
    with client:
        client.sendall(request)
        client.shutdown(socket.SHUT_WR)
        with connection:
            server.Handler(connection, ("", 0), MagicMock())
        with client.makefile("rb") as answers:
            return answers.read()


@pytest.mark.parametrize(
    ("header", "status"),
    [(b"Content-Length: 99999999", b"413"), (b"Transfer-Encoding: chunked", b"411")],
)
def test_an_unread_body_does_not_become_a_request_that_the_gateway_has_not_checked(
    header: bytes, status: bytes
) -> None:
    answers = serve(b"POST /contexts HTTP/1.1\r\n%b\r\n\r\nGET /health HTTP/1.1\r\n\r\n" % header)
    assert answers.count(b"HTTP/1.1 ") == 1
    assert answers.split()[1] == status


@pytest.mark.parametrize("body", [b"{", b"1"])
def test_a_body_that_is_no_json_object_gets_an_answer(body: bytes) -> None:
    assert serve(b"POST /execute HTTP/1.1\r\nContent-Length: 1\r\n\r\n" + body).split()[1] == b"400"


def test_a_context_that_cannot_start_again_ends_its_answer_with_an_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    context = MagicMock()
    context.run.side_effect = FileNotFoundError("its directory is gone")
    monkeypatch.setattr(server.CONTEXTS, "find", lambda *_: context)
    answer = serve(b'POST /execute HTTP/1.1\r\nContent-Length: 12\r\n\r\n{"code": ""}')
    assert b"ContextError" in answer
    assert answer.endswith(b"\r\n0\r\n\r\n")


def test_any_value_in_a_table_can_be_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("IPython", "IPython.core.formatters", "IPython.display", "traitlets", "PIL"):
        monkeypatch.setitem(sys.modules, name, MagicMock(BaseFormatter=dict, JSONFormatter=dict))
    monkeypatch.setattr(sys.modules["traitlets"], "Unicode", str)
    json_formatter = type("Formatter", (dict,), {"format_type": "json"})
    monkeypatch.setattr(sys.modules["IPython.core.formatters"], "JSONFormatter", json_formatter)
    setup = runpy.run_path(str(Path(server.__file__).with_name("setup_ipython.py")))
    columns = {(1, 2): [1.5, float("nan"), datetime.timedelta(1), datetime.date(2000, 1, 2)]}
    assert setup["to_json"](columns) == {"(1, 2)": [1.5, "nan", "1 day, 0:00:00", "2000-01-02"]}


def test_bash_keeps_the_previous_directory_and_functions_with_extended_patterns(
    bash: Cells, tmp_path: Path
) -> None:
    bash.run("shopt -s extglob\nf() { case $1 in @(a|b)) echo yes;; esac; }; cd /")
    assert bash.print("f a; cd -") == f"yes\n{tmp_path}\n"


def test_an_exception_without_a_text_does_not_end_its_context(python: Cells) -> None:
    [error] = python.run("class Odd(Exception): __str__ = None\nraise Odd")
    assert error["name"] == "Odd"
