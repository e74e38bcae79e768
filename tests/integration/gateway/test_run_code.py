"""SandboxFusion's /run_code. Its real clients are in tests/providers/sandbox_fusion."""

import base64
import http.client
import json
import runpy
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
from prism.access.v1 import access_pb2

from prism_client import Prism
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import OWN_TLS, ControlNode
from tests.rigs.gateway import Answer, GatewayClient, run_gateway
from tests.rigs.programs import ROOT
from tests.rigs.tokens import bearer, create
from tests.rigs.waiting import wait_for

LANGUAGES = """
[copied]
file = "source"
compile = ["sh", "-c", "sh -n source && install source program"]
run = ["./program"]
[gvisor]
file = "a.c"
compile = ["cc", "a.c"]
run = ["./a.out"]
options = { runtime = "gvisor" }
[missing]
file = "source"
run = ["no-such-tool"]
"""
SILENCE = "from prism_gateway.sandbox_fusion import service; service._SILENCE_MAX_S = {}"


@dataclass
class Setup:
    node: ControlNode
    gateway: GatewayClient
    operator: str
    logs: Path

    def ask_for_url(self, token: str) -> Answer:
        return self.gateway.request("POST", "/run_code/url", None, dict(bearer(token)))

    def sign_in(self, project: str, **quota: int) -> tuple[str, str]:
        """Use a new project from now on. Return its token and the credential."""
        self.node.call("CreateProject", bearer(self.operator), name=project, quota=quota)
        token = create(self.node, project, access_pb2.ROLE_USER, self.operator, project)
        credential = urlsplit(self.ask_for_url(token).body.decode()).password
        self.gateway.headers = basic(credential)
        return token, credential

    def run(self, code: str, **fields: Any) -> Answer:
        body = {"language": "bash", "code": code, "run_timeout": 60, **fields}
        return self.gateway.request("POST", "/run_code", body)

    @contextmanager
    def begin(self, gateway: GatewayClient, code: str) -> Iterator[http.client.HTTPConnection]:
        body = json.dumps({"language": "bash", "code": code, "run_timeout": 600})
        with closing(http.client.HTTPConnection(gateway.address, timeout=60)) as connection:
            connection.request("POST", "/run_code", body, self.gateway.headers)
            yield connection

    def sandboxes(self, token: str) -> list[str]:
        found = self.node.call("ListSandboxes", bearer(token), states=["SANDBOX_STATE_READY"])
        return [each.id for each in found.sandboxes]

    def wait_for_program(self, token: str) -> str:
        def find() -> str | None:
            for each in self.sandboxes(token):
                if self.node.call("ListExecs", bearer(token), sandbox=each).execs:
                    return each
            return None

        return wait_for("the program", find)


def basic(password: str) -> dict[str, str]:
    return {"Authorization": f"Basic {base64.b64encode(f'prism:{password}'.encode()).decode()}"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fusion(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Setup]:
    needs.sandboxes.check()
    folder = tmp_path_factory.mktemp("cluster")
    logs = tmp_path_factory.mktemp("logs")
    (folder / "languages").write_text(LANGUAGES)
    flags = (f"--run-code-languages={folder}/languages", f"--log-file={logs}/gateway")
    audit = f"--audit-log={logs}/audit"
    async with Cluster(
        folder, 1, OWN_TLS, audit, agents=["one"], agent_flags=["--runtime=auto"]
    ) as cluster:
        node = cluster.control
        token = create(node, "operator", access_pb2.ROLE_OPERATOR)
        with run_gateway(
            node.api, *flags, "--log-level=debug", token=token, prelude=SILENCE.format(60)
        ) as gateway:
            yield Setup(node, gateway, token, logs)


def test_a_program_gets_its_input_and_files_in_a_new_sandbox(fusion: Setup) -> None:
    token, _ = fusion.sign_in("files")
    code = "cat - a/b; echo no >&2; cp a/b c;"
    code += "mkfifo pipe; ln -s loop loop; ln -s $(printf %0300d 0) long"
    wanted = ["c", "a", "pipe", "loop", "absent", "long"]
    made = fusion.run(
        code, stdin="é", files={"a/b": "aG\r\nk=\n", "d": None}, fetch_files=wanted
    ).json
    assert made["status"] == "Success", made
    assert made["files"] == {"c": "aGk="}, made
    assert made["run_result"]["stdout"] == "éhi"
    assert made["run_result"]["stderr"] == "no\n"
    assert fusion.run("test -e c").json["status"] == "Failed"
    wait_for("the deletes", lambda: not fusion.sandboxes(token))


def test_faults_of_a_program_are_verdicts(fusion: Setup) -> None:
    def verdict(code: str, step: str = "run_result", **fields: Any) -> tuple[str, int | None]:
        made = fusion.run(code, **fields).json
        assert made["status"] == "Failed", made
        return made[step]["status"], made[step]["return_code"]

    fusion.sign_in("verdicts")
    assert verdict("no-such-tool", stdin="unread" * 500_000) == ("Finished", 127)
    assert verdict("kill -9 $$") == ("Finished", -9)
    if needs.cgroups.is_met:  # otherwise this would fill the memory of the machine
        assert verdict("exec tail /dev/zero", memory_limit_MB=32) == ("Finished", -9)
    assert verdict("while :; do :; done", run_timeout=0.1) == ("TimeLimitExceeded", None)
    assert verdict("exit 3", language="copied") == ("Finished", 3)
    assert verdict("if", "compile_result", language="copied") == ("Finished", 2)


def test_a_success_has_all_output_and_all_files(fusion: Setup) -> None:
    fusion.sign_in("large")
    made = fusion.run("printf %6900000s 42").json
    assert made["status"] == "Success"
    assert len(made["run_result"]["stdout"]) == 6_900_000
    made = fusion.run("truncate -s 6M a", fetch_files=["a"]).json
    assert made["status"] == "Success"
    assert len(made["files"]["a"]) == 8 << 20
    made = fusion.run("echo wrong; head -c 33M /dev/zero | tr '\\0' ' '; echo 42").json
    assert made["status"] == "Failed"
    assert made["message"] == "OUTPUT_TRUNCATED"
    assert made["run_result"]["stdout"].split() == ["[truncated]", "42"]
    made = fusion.run("truncate -s 1T a", fetch_files=["a"]).json
    assert made["status"] == "Failed"
    assert made["message"] == "FILE_TOO_LARGE"


@needs.cgroups
def test_sleeping_counts_for_the_timeout(fusion: Setup) -> None:
    fusion.sign_in("sleeping")
    made = fusion.run("sleep 2.3", run_timeout=0.5).json
    assert made["status"] == "Failed"
    assert made["run_result"]["status"] == "TimeLimitExceeded"


@needs.programs("g++")
def test_cpp_has_openssl_if_the_image_has_it(fusion: Setup) -> None:
    fusion.sign_in("openssl")
    code = """
        #if __has_include(<openssl/crypto.h>)
        #include <openssl/crypto.h>
        auto version = OpenSSL_version_num();
        #endif
        int main() {}
    """
    made = fusion.run(code, language="cpp", compile_timeout=60).json
    assert made["status"] == "Success", made


@needs.gvisor
@needs.programs("cc")
def test_the_stack_can_use_the_memory_limit_under_gvisor(fusion: Setup) -> None:
    fusion.sign_in("stack")
    code = "int main() { volatile char a[900 << 20]; return a[0] = 0; }"
    made = fusion.run(code, language="gvisor", memory_limit_MB=1024, compile_timeout=60).json
    assert made["status"] == "Success", made


def test_the_recipe_for_judging_allows_processes_and_shares_no_files(fusion: Setup) -> None:
    passes = runpy.run_path(str(ROOT / "docs/examples/judge.py"))["reward"]
    # On a slow machine, three processes of Python need more CPU time than the recipe allows.
    passes.__globals__["partial"] = lambda *args, **options: partial(
        *args, **options | {"cpu_time": 30}
    )
    program = """if True:
        import multiprocessing, os, tempfile
        print(os.listdir("/dev/shm"), multiprocessing.Pool(2).map(abs, [-1]))
        tempfile.mkdtemp()
    """
    with Prism(fusion.node.api, token=fusion.operator) as prism:
        assert passes(prism, program, dict.fromkeys("ab", "[] [1]\n"))


def test_wrong_requests_and_missing_tools_are_not_verdicts(fusion: Setup) -> None:
    fusion.sign_in("wrong")
    for fields in (
        {"language": "missing"},
        {"language": "cobol"},
        {"run_timeout": "nan"},
        {"files": {"a": "a"}},
        {"files": {"a": 1}},
    ):
        answer = fusion.run("", **fields)
        assert answer.status == 422
        assert answer.json["status"] == "SandboxError"


def test_a_credential_only_runs_code_is_not_logged_and_ends_with_its_token(fusion: Setup) -> None:
    token, credential = fusion.sign_in("narrow")
    gateway = fusion.gateway
    assert fusion.run("").json["status"] == "Success"
    for headers in (basic(credential), dict(bearer(credential))):
        for path in ("/run_code/url", "/v1/sandboxes"):
            assert gateway.request("POST", path, {}, headers).status == 401
    for headers in (basic(credential[:-2]), basic(token), basic(""), {"Accept": "*/*"}):
        assert gateway.request("POST", "/run_code", {}, headers).status == 401
    viewer = create(fusion.node, "viewer", access_pb2.ROLE_VIEWER, fusion.operator)
    assert fusion.ask_for_url(viewer).status == 403
    fusion.node.call("RevokeToken", bearer(fusion.operator), token="narrow")
    assert fusion.run("").status == 401
    logs = "".join(each.read_text() for each in fusion.logs.iterdir())
    assert not any(each in logs for each in (token, credential, *basic(credential).values()))


def test_a_run_is_repeated_if_its_sandbox_ends_and_ends_with_its_client(fusion: Setup) -> None:
    token, _ = fusion.sign_in("repeated")
    with fusion.begin(fusion.gateway, "sleep 600"):
        first = fusion.wait_for_program(token)
        fusion.node.call("StopSandbox", bearer(token), sandbox=first)
        assert fusion.wait_for_program(token) != first
    wait_for("the delete", lambda: not fusion.sandboxes(token))


def test_overload_waits_and_keeps_the_connection_alive(fusion: Setup) -> None:
    token, _ = fusion.sign_in("full", sandboxes=1)
    other = fusion.node.call("CreateSandbox", bearer(token))
    with (
        run_gateway(fusion.node.api, token=fusion.operator, prelude=SILENCE.format(0.5)) as gateway,
        fusion.begin(gateway, "true") as connection,
    ):
        response = connection.getresponse()
        assert response.read(1) == b" "
        fusion.node.call("DeleteSandbox", bearer(token), sandbox=other.id, force=True)
        assert json.load(response)["status"] == "Success"


def test_a_request_that_has_waited_too_long_gets_504(fusion: Setup) -> None:
    token, _ = fusion.sign_in("late", sandboxes=1)
    fusion.node.call("CreateSandbox", bearer(token))
    body = {"language": "bash", "code": "", "run_timeout": 0.01, "compile_timeout": 60}
    with run_gateway(
        fusion.node.api, "--run-code-wait=0", token=fusion.operator, prelude=SILENCE.format(60)
    ) as gateway:
        answer = gateway.request("POST", "/run_code", body, fusion.gateway.headers)
    assert answer.status == 504
    assert answer.json["status"] == "SandboxError"
