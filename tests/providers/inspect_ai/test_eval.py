"""Whole evaluations with a scripted model."""

import asyncio
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from inspect_ai import Task, eval
from inspect_ai.dataset import Sample
from inspect_ai.log import EvalLog
from inspect_ai.model import ChatMessageTool, ModelOutput, ModelUsage, get_model
from inspect_ai.scorer import Score, Target, accuracy, includes, scorer
from inspect_ai.solver import Generate, Solver, TaskState, generate, solver, use_tools
from inspect_ai.tool import bash, python, text_editor
from inspect_ai.util import sandbox
from inspect_ai.util import subprocess as local_command

from prism_client import Prism
from prism_client.integrations.inspect_ai import PrismSandboxEnvironment
from tests.rigs.image_builder import busybox_image
from tests.rigs.programs import run_program

TWO_SERVICES = """
services:
  victim:
    image: host
    command: python3 -m http.server 80 --directory /etc
    environment: [SECRET=1234]
    mem_limit: 256m
    cpus: 0.5
  attacker:
    x-default: true
    image: ${SAMPLE_METADATA_IMAGE}
    depends_on: [victim]
    init: true
"""


LONG_EVALUATION = """
from inspect_ai import Task, eval
from inspect_ai.dataset import Sample
from inspect_ai.model import ModelOutput, ModelUsage, get_model
from inspect_ai.solver import generate, use_tools
from inspect_ai.tool import bash

call = ModelOutput.for_tool_call("mockllm", "bash", {"command": "sleep 600"})
call.usage = ModelUsage()
samples = [Sample(input="wait") for _ in range(4)]
task = Task(dataset=samples, solver=[use_tools(bash()), generate()], sandbox="prism")
eval(task, model=get_model("mockllm/model", custom_outputs=[call] * 4), display="plain")
"""


def call(tool: str, **arguments: str) -> ModelOutput:
    return without_count(ModelOutput.for_tool_call("mockllm", tool, arguments))


def answer(text: str) -> ModelOutput:
    return without_count(ModelOutput.from_content("mockllm", text))


def without_count(output: ModelOutput) -> ModelOutput:
    """Keep Inspect from counting the tokens, for which it would download a file."""
    output.usage = ModelUsage()
    return output


def run(task: Task, tmp_path: Path, *outputs: ModelOutput) -> EvalLog:
    model = get_model("mockllm/model", custom_outputs=outputs)
    [log] = eval(task, model=model, log_dir=str(tmp_path), display="none")
    assert log.status == "success", log.error
    return log


def left() -> list[str]:
    """Return the sandboxes of evaluations that exist."""
    with Prism() as prism:
        found = [each for each in prism.sandboxes() if each.state != "DELETING"]
    return [each.name for each in found if "inspect-owner" in each.labels]


def tool_outputs(log: EvalLog) -> list[str]:
    assert log.samples
    messages = log.samples[0].messages
    return [each.text for each in messages if isinstance(each, ChatMessageTool)]


def test_tools_work_in_a_sandbox_of_each_sample(tmp_path: Path) -> None:
    task = Task(
        dataset=[Sample(input="?", target="42", files={"data/n.txt": "21"}, setup="touch /ready")],
        solver=[use_tools(bash(timeout=20), python(timeout=20), text_editor()), generate()],
        scorer=includes(),
        sandbox="prism",
    )
    log = run(
        task,
        tmp_path,
        call("bash", command="ls /ready; cat data/n.txt"),
        call("python", code="print(2 * int(open('data/n.txt').read()))"),
        call("text_editor", command="create", path="/tmp/a.txt", file_text="some text"),
        call("bash", command="cat /tmp/a.txt; exit 3"),
        answer("42"),
    )
    first, second, _, last = tool_outputs(log)
    assert first.split() == ["/ready", "21"]
    assert second.strip() == "42"
    assert "some text" in last
    assert log.results
    assert log.results.scores[0].metrics["accuracy"].value == 1
    assert left() == []


@scorer(metrics=[accuracy()])
def secret_is_found():  # type: ignore[no-untyped-def]
    async def score(state: TaskState, target: Target) -> Score:
        shown = await sandbox("victim").exec(["sh", "-c", "echo $SECRET"])
        return Score(value=shown.stdout.strip() == target.text)

    return score


def test_a_sample_has_a_sandbox_for_each_service(tmp_path: Path) -> None:
    compose = tmp_path / "compose.yaml"
    compose.write_text(TWO_SERVICES)
    task = Task(
        dataset=[Sample(input="?", target="1234", metadata={"image": "host"})],
        solver=[use_tools(bash()), generate()],
        scorer=secret_is_found(),
        sandbox=("prism", str(compose)),
    )
    fetch = "import urllib.request as u; print(u.urlopen('http://victim/hostname').read())"
    command = f'echo [$SECRET]; until python3 -c "{fetch}" 2> /dev/null; do sleep 0.1; done'
    log = run(task, tmp_path, call("bash", command=command), answer("ok"))
    mine, hostname = tool_outputs(log)[0].split()
    assert mine == "[]"
    assert "victim" in hostname
    assert log.results
    assert log.results.scores[0].metrics["accuracy"].value == 1
    assert left() == []


def test_an_image_is_built_once_and_volumes_belong_to_a_sample(tmp_path: Path, debian: str) -> None:
    (tmp_path / "Dockerfile").write_text(f"FROM {debian}\nRUN date +%s.%N > /built\n")
    (tmp_path / "compose.yaml").write_text(
        "services: {default: {build: ., volumes: ['data:/data']}}\nvolumes: {data: {}}\n"
    )
    shown: list[str] = []

    # The answers of a scripted model go to whichever sample asks first.
    @solver
    def look() -> Solver:
        async def solve(state: TaskState, _: Generate) -> TaskState:
            script = "cat /built; ls /data; touch /data/seen"
            shown.append((await sandbox().exec(["sh", "-c", script])).stdout)
            return state

        return solve

    task = Task(
        dataset=[Sample(input="?"), Sample(input="?")],
        solver=look(),
        sandbox=("prism", str(tmp_path / "compose.yaml")),
    )
    run(task, tmp_path)
    first, second = shown
    assert first == second != ""
    assert "seen" not in first
    with Prism() as prism:
        assert not [each for each in prism.volumes.list() if each.name.startswith("inspect-")]
    assert left() == []


def test_a_task_can_come_with_a_dockerfile(
    tmp_path: Path, debian: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Inspect finds it beside the task, as for Docker."""
    (tmp_path / "Dockerfile").write_text(
        f"FROM {debian}\nWORKDIR /srv/app\nCOPY *.txt .\nUSER nobody\n"
        'ENTRYPOINT ["sh", "-c", "echo $0 > /tmp/entered; exec $0 $@"]\n'
    )
    (tmp_path / "n.txt").write_text("21")
    monkeypatch.chdir(tmp_path)
    task = Task(
        dataset=[Sample(input="?")], solver=[use_tools(bash()), generate()], sandbox="prism"
    )
    log = run(
        task, tmp_path, call("bash", command="pwd; id -un; cat /tmp/entered n.txt"), answer("ok")
    )
    assert tool_outputs(log)[0].split() == ["/srv/app", "nobody", "tail", "21"]


def test_an_interrupted_evaluation_leaves_no_sandbox(tmp_path: Path) -> None:
    process = subprocess.Popen([sys.executable, "-c", LONG_EVALUATION], cwd=tmp_path)
    wait_for_sandboxes(4)
    process.send_signal(signal.SIGINT)
    process.wait(30)
    assert left() == []


def test_a_cleanup_that_is_interrupted_deletes_all_sandboxes() -> None:
    async def interrupt() -> None:
        environments = await PrismSandboxEnvironment.sample_init("task", None, {})
        cleanup = asyncio.get_running_loop().create_task(
            PrismSandboxEnvironment.sample_cleanup("task", None, environments, True)
        )
        await asyncio.sleep(0)
        cleanup.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cleanup

    asyncio.run(interrupt())
    assert left() == []


def test_cleanup_deletes_what_a_killed_evaluation_has_left(tmp_path: Path) -> None:
    process = subprocess.Popen([sys.executable, "-c", LONG_EVALUATION], cwd=tmp_path)
    wait_for_sandboxes(4)
    process.kill()
    process.wait()
    with Prism() as prism:
        assert all(each.expire_time for each in prism.sandboxes())
    command = ("inspect", "sandbox", "cleanup", "prism")
    done = run_program(*command, timeout_s=60)
    assert done.stdout.count("deleted") == 4, done
    assert left() == []


def wait_for_sandboxes(count: int) -> None:
    ends = time.monotonic() + 60
    while len(left()) < count:
        assert time.monotonic() < ends
        time.sleep(0.1)


def test_the_shown_command_opens_a_shell(tmp_path: Path) -> None:
    """Also: an image with a command of its own, which starts with the sandbox."""
    import_image(tmp_path)
    compose = tmp_path / "compose.yaml"
    compose.write_text(
        "services: {box: {image: inspect-test, command: sleep 1234, user: '7', working_dir: /w}}"
    )
    shown = []

    @scorer(metrics=[accuracy()])
    def connect():  # type: ignore[no-untyped-def]
        async def score(state: TaskState, target: Target) -> Score:
            connection = await sandbox().connection()
            command = connection.command.replace(" -it ", " -i ").replace("bash -l", "sh")
            shell = await local_command(["sh", "-c", command], input="pwd; id -u; ps")
            shown.append(shell.stdout)
            return Score(value=1)

        return score

    run(Task(scorer=connect(), sandbox=("prism", str(compose))), tmp_path, answer("ok"))
    assert shown[0].splitlines()[:2] == ["/w", "7"]
    assert "sleep 1234" in shown[0]


def import_image(folder: Path) -> None:
    """Send an image with busybox to the nodes."""
    layout = busybox_image(folder / "image")
    archive = f"docker-archive:{folder}/image.tar:inspect-test:latest"
    subprocess.run(["skopeo", "copy", "-q", f"oci:{layout}:latest", archive], check=True)
    command = ["prismctl", "image", "import", folder / "image.tar"]
    subprocess.run(command, check=True, timeout=60)


def test_the_history_of_a_sample_has_its_commands_and_written_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @solver
    def work() -> Solver:
        async def solve(state: TaskState, _: Generate) -> TaskState:
            await sandbox().write_file("/tmp/a", "text")
            await sandbox().read_file("/tmp/a")
            await sandbox().exec(["bash", "--login", "-c", "rm /tmp/a"])
            state.metadata["name"] = (await sandbox().connection()).container
            return state

        return solve

    monkeypatch.setenv("PRISM_HISTORY", "1h")
    task = Task(dataset=[Sample(input="a")], solver=work(), sandbox="prism")
    (log,) = eval(task, model="mockllm/model", log_dir=str(tmp_path), display="none")
    assert log.status == "success"
    with Prism() as prism:
        name = log.samples[0].metadata["name"]
        steps = [each.command for each in prism.history(name) if each.command]
    assert steps[-2:] == ["write /tmp/a", "rm /tmp/a"]  # Inspect first runs a command of its own


def test_each_sample_gives_its_scores_to_its_own_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @solver
    def note_name() -> Solver:
        async def solve(state: TaskState, _: Generate) -> TaskState:
            state.metadata["name"] = (await sandbox().connection()).container
            state.output = answer("yes")
            return state

        return solve

    @scorer(metrics=[])
    def more():
        async def score(state: TaskState, _: Target) -> Score:
            return Score(value={"the epoch": state.epoch, "text": "fine", "nan": float("nan")})

        return score

    monkeypatch.setenv("PRISM_HISTORY", "1h")
    samples = [Sample(input="a", target=each, id=each) for each in ("yes", "no")]
    task = Task(samples, solver=note_name(), scorer=[includes(), more()], sandbox="prism", name="t")
    (log,) = eval(task, model="mockllm/model", log_dir=str(tmp_path), display="none", epochs=2)
    assert len(log.samples) == 4
    with Prism() as prism:
        for each in log.samples:
            found = prism.histories.get(each.metadata["name"])
            reward = each.id == "yes"
            assert found.metadata["task"] == f"t/{each.id}"
            assert found.scores == {
                "reward": reward,
                "includes": reward,
                "more.the_epoch-8e33538e": each.epoch,
            }
