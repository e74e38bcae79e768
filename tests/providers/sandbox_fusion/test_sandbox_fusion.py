"""The unmodified clients of /run_code: `sandbox-fusion`, verl's reward, and Tinker's cookbook."""

import base64
import importlib.metadata
import importlib.util
import os
import subprocess
import sys
import uuid
from collections.abc import Iterator
from types import ModuleType

import pytest
import requests
import sandbox_fusion as fusion
from e2b_gateway import run_gateway

from prism_client import Prism


def load(package: str, path: str) -> ModuleType:
    """Import a module without the packages above it, which import PyTorch."""
    file = importlib.metadata.distribution(package).locate_file(path)
    spec = importlib.util.spec_from_file_location(f"part_of_{package}", file)
    sys.modules[spec.name] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


verl = load("verl", "verl/utils/reward_score/sandbox_fusion/__init__.py")
tinker = load("tinker_cookbook", "tinker_cookbook/sandbox/sandboxfusion.py")
DOUBLE = "print(2 * int(input()))"


@pytest.fixture(scope="module")
def gateway() -> Iterator[str]:
    with run_gateway() as address:
        yield address


def make_url(gateway: str, token: str) -> str:
    answer = requests.post(f"{gateway}/run_code/url", headers={"Authorization": f"Bearer {token}"})
    answer.raise_for_status()
    return answer.text.strip()


@pytest.fixture(scope="module")
def url(gateway: str) -> str:
    return make_url(gateway, os.environ["E2B_API_KEY"])


def reward(url: str, code: str, count: int = 2, **more: str) -> tuple[float, set[str]]:
    cases = {"inputs": list(range(count)), "outputs": [2 * each for each in range(count)], **more}
    score, details = verl.compute_score(
        url, None, 1024, f"```python\n{code}\n```", cases, timeout=1
    )
    return score, {each["status"] for each in details}


def test_the_rewards_of_verl(url: str) -> None:
    assert reward(url, DOUBLE, count=40) == (1, {"success"})
    assert reward(url, "def f(x): return 2 * x", fn_name="f") == (1, {"success"})
    assert reward(url, "print(0)") == (0.5, {"success", "wrong_answer"})
    assert reward(url, "1 / 0") == (0, {"runtime_error"})
    assert reward(url, "while True: pass") == (0, {"timeout"})


def test_verl_waits_for_longer_than_its_timeout_of_12_seconds(gateway: str) -> None:
    name = f"full-{uuid.uuid4().hex[:8]}"
    subprocess.run(("prismctl", "project", "create", name, "--sandboxes=1"), check=True)
    create = ("prismctl", "token", "create", name, "--role=user", "--project", name, "-o", "name")
    token = subprocess.check_output(create, text=True).strip()
    with Prism(token=token) as prism:
        prism.create(ttl=20)
    assert reward(make_url(gateway, token), DOUBLE) == (1, {"success"})


@pytest.mark.parametrize(
    ("language", "code", "summary"),
    [
        ("nodejs", "console.log(1)", "Success"),
        ("cpp", "int main() {}", "Success"),
        ("cpp", "int main() {", "CompileFailed"),
        ("cpp", "int main() { return 3; }", "RunFailed"),
        ("bash", "sleep 100", "RunTimeout"),
    ],
)
def test_the_verdicts_of_the_client(url: str, language: str, code: str, summary: str) -> None:
    fusion.set_endpoint(url.removesuffix("/run_code"))
    request = fusion.RunCodeRequest(language=language, code=code, run_timeout=1)
    names = fusion.SummaryMapping(**{each: each for each in fusion.SummaryMapping.__fields__})
    assert (
        fusion.summary_run_code_result(fusion.run_code(request, max_attempts=1), names) == summary
    )


async def test_the_asynchronous_client_sends_and_fetches_files(url: str) -> None:
    data = base64.b64encode(bytes(range(256))).decode()
    request = fusion.RunCodeRequest(
        language="bash", code="cp a/b c", files={"a/b": data}, fetch_files=["c"]
    )
    response = await fusion.run_code_async(request, url.removesuffix("/run_code"), max_attempts=1)
    assert response.files == {"c": data}


async def test_the_client_of_tinkers_cookbook(url: str) -> None:
    client = tinker.SandboxFusionClient(url)
    for answer in (41, 42):
        files = {"code.py": f"x = {answer}", "test_cases.txt": "1 2\n" * 3_000_000}
        passed, details = await client.run("import code; assert code.x == 42", files, timeout=705)
        assert passed == (answer == 42)
        assert details.get("error") is None
    await client.close()
