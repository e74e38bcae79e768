"""Trials that need a cluster of their own: with faults, with a network, and with a GPU.

The cluster, Harbor and these tests are in a network namespace that leads nowhere. Threads of gRPC
stay in the namespace in which they began, so `make providers` gives this module its own process.
"""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from harbor.models.task.config import EnvironmentConfig, NetworkMode, NetworkPolicy
from harbor.models.trial.paths import TrialPaths
from harbor_jobs import FETCH, finish_job, reward, run_job, start_job, write_task

from prism_client import Prism, PrismError, Sandbox
from prism_client.integrations.harbor import PrismEnvironment
from prism_client.integrations.harbor.faults import RuntimeRequestError
from tests import needs
from tests.rigs.prismctl_up import CHECKOUT, USUAL_API, LocalDaemons

pytestmark = needs.root
GPU = "nvidia.com/gpu"
#: An address of a server for sandboxes.
FIRST = "198.51.100.1"
#: Another address of the same server.
SECOND = "198.51.100.2"
#: Waits for `release`.
GATE = "touch /tmp/waits; until [ -e /tmp/go ]; do sleep 0.1; done; rm /tmp/waits"
SIDE = "services: {side: {image: host, command: sleep infinity}}"
#: Waits until the test ends it. A look at a `GATE` would keep a command from running again.
SLEEP = "sleep 1000.0251"
#: An agent whose whole episode is one command.
INSIDE = f"""
from harbor.agents.nop import NopAgent
class Agent(NopAgent):
    async def run(self, instruction, environment, context):
        await environment.exec("{SLEEP}")
"""


@pytest.fixture(scope="module", autouse=True)
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalDaemons]:
    with (
        open("/proc/thread-self/ns/net") as outside,
        tempfile.TemporaryDirectory(prefix="prism-harbor-") as folder,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("PRISM_API", USUAL_API)
        os.unshare(os.CLONE_NEWNET)
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            logs = tmp_path_factory.getbasetemp()
            with LocalDaemons(
                Path(folder, "run"), has_usual_ports=True, logs=logs, PRISM_EGRESS="1"
            ) as daemons:
                yield daemons
        finally:
            os.setns(outside.fileno(), os.CLONE_NEWNET)


@pytest.fixture
def prism() -> Iterator[Prism]:
    with Prism(USUAL_API) as prism:
        yield prism


def wait_for(condition: Callable[[], Any]) -> Any:
    end_s = time.monotonic() + 120
    while not (found := condition()):
        assert time.monotonic() < end_s
        time.sleep(0.2)
    return found


def waiting(prism: Prism) -> list[Sandbox]:
    """Return the sandboxes that are at the gate."""
    found = []
    for info in prism.sandboxes():
        with suppress(PrismError):
            if info.state == "READY" and prism.connect(info.id).files.exists("/tmp/waits"):
                found.append(prism.connect(info.id))
    return found


def all_waiting(prism: Prism, count: int) -> list[Sandbox]:
    return wait_for(lambda: len(found := waiting(prism)) == count and found)


def release(prism: Prism, job: subprocess.Popen[bytes], tasks: Path) -> dict[str, Any]:
    """Open all gates until a job has ended, and return its results."""

    def has_ended() -> bool:
        for sandbox in waiting(prism):
            with suppress(PrismError):
                sandbox.files.write("/tmp/go", "")
        return job.poll() is not None

    try:
        wait_for(has_ended)
    finally:
        job.kill()
    return finish_job(job, tasks)


def fault_of(result: Mapping[str, Any]) -> str:
    """Return the message of a trial that has no reward, and that Harbor would repeat."""
    assert result["verifier_result"] is None
    error = result["exception_info"]
    assert error["policy"] == {
        "should_retry": True,
        "should_grade": False,
        "has_valid_reward": False,
    }, error["exception_traceback"]
    return error["exception_traceback"]


def write_phases(tasks: Path) -> None:
    """Write a task that waits in the phase of the agent, and one in that of the verifier."""
    done = "touch /tmp/done"
    write_task(tasks / "agent", "host", solution=f"{GATE}; {done}", test="[ -e /tmp/done ]")
    write_task(tasks / "verifier", "host", solution=done, test=f"{GATE}; [ -e /tmp/done ]")


def test_no_score_is_wrong_if_the_agent_and_the_leader_are_killed(
    tmp_path: Path, cluster: LocalDaemons, prism: Prism, debian: str
) -> None:
    tasks = tmp_path / "tasks"
    write_phases(tasks)
    dockerfile = f"FROM {debian}\nRUN {GATE}; touch /built"
    write_task(
        tasks / "build", "", solution="true", test="[ -e /built ]", files={"Dockerfile": dockerfile}
    )
    health = {"test": GATE, "timeout": "5m"}
    compose = {"docker-compose.yaml": json.dumps({"services": {"main": {"healthcheck": health}}})}
    write_task(tasks / "start", "host", solution="true", test="true", files=compose)
    write_task(
        tasks / "names",
        "host",
        solution=f"(while getent hosts side; do sleep 0.1; done; touch /tmp/failed) & {GATE}",
        test="[ ! -e /tmp/failed ]",
        files={"docker-compose.yaml": SIDE},
    )
    job = start_job(tasks, "-n", "5")
    all_waiting(prism, 5)
    for daemon in (cluster.leader(), "agent1"):
        cluster.end(daemon)
    wait_for(lambda: socket.socket().connect_ex(("127.0.0.1", 7117)))
    cluster.up()
    results = release(prism, job, tasks)
    assert "DNS did not work" in fault_of(results.pop("names"))
    assert {name: reward(result) for name, result in results.items()} == dict.fromkeys(
        ("build", "start", "agent", "verifier"), 1
    )


def test_faults_that_harbor_does_not_notice_leave_no_reward(tmp_path: Path, prism: Prism) -> None:
    tasks = tmp_path / "tasks"
    write_task(
        tasks / "side",
        "host",
        solution=GATE,
        test="getent hosts side",
        files={"docker-compose.yaml": SIDE},
    )
    write_task(
        tasks / "restarted",
        "host",
        solution="true",
        test=f"{GATE}; false",
        files={"docker-compose.yaml": SIDE},
    )
    # Harbor ignores the error of the hook, and that of the artifact.
    write_task(
        tasks / "artifact",
        "host",
        solution="touch /tmp/done",
        test="[ -e /tmp/done ]",
        more='artifacts = ["/tmp/done"]\n[verifier]\nenvironment_mode = "separate"\n'
        f'[[verifier.collect]]\ncommand = "{GATE}"\ntimeout_sec = 300',
    )
    job = start_job(tasks, "-n", "3")
    all_waiting(prism, 3)
    named = {
        (each.name.split("-")[0], each.labels["compose-service"]): prism.connect(each.id)
        for each in prism.sandboxes()
        if each.state == "READY"
    }
    named["side", "side"].stop()
    named["restarted", "side"].restart()
    named["artifact", "main"].delete()
    results = release(prism, job, tasks)
    assert "service side: its sandbox is STOPPED" in fault_of(results["side"])
    assert "service side: its sandbox was started again" in fault_of(results["restarted"])
    assert "RuntimeRequestError" in fault_of(results["artifact"])


def test_trials_of_a_lost_node_get_no_reward(
    tmp_path: Path, cluster: LocalDaemons, prism: Prism
) -> None:
    tasks = tmp_path / "tasks"
    write_phases(tasks)
    job = start_job(tasks, "-n", "2")
    all_waiting(prism, 2)
    cluster.end("agent1")
    try:
        results = finish_job(job, tasks)
    finally:
        cluster.up()
    assert all("RuntimeRequestError" in fault_of(results[name]) for name in ("agent", "verifier"))


def sleeping(command: str = SLEEP) -> list[int]:
    found = subprocess.run(["pgrep", "-fx", command], capture_output=True, check=False)
    return [int(each) for each in found.stdout.split()]


@pytest.fixture
def fillers(cluster: LocalDaemons, prism: Prism) -> Iterator[list[Sandbox]]:
    """The sandboxes that fill a second node, which meanwhile keeps the copies of steps."""
    with tempfile.TemporaryDirectory(prefix="prism-spare-") as data:
        flags = (
            *("--name=spare", f"--data-dir={data}", f"--control={USUAL_API}", "--on-exit=delete"),
            *("--listen=127.0.0.1:7201", "--metrics=127.0.0.1:9501", "--egress", "--label=spare=1"),
        )
        with subprocess.Popen([CHECKOUT / "bin/prism-agent", *flags, "--slots=3"]) as agent:
            try:
                yield [
                    prism.create(node_selector={"spare": "1"}, wait_for_node=True) for _ in range(3)
                ]
                cluster.prismctl("node", "cordon", "spare")
            finally:
                agent.terminate()


def test_a_recovery_starts_no_agent_again_and_drops_no_trial(
    tmp_path: Path, cluster: LocalDaemons, fillers: list[Sandbox]
) -> None:
    variables = {"PRISM_ON_NODE_LOSS": "restore", "PRISM_REPEAT_WITH_NETWORK": "1"}
    network = f'[agent]\nnetwork_mode = "allowlist"\nallowed_hosts = ["{FIRST}"]'
    (tmp_path / "inside.py").write_text(INSIDE)
    episodes = tmp_path / "episodes" / "tasks"
    write_task(episodes / "inside", "host", solution="true", test="true", more=network)
    paths = os.pathsep.join([str(tmp_path), *sys.path])
    agent = start_job(episodes, "--agent", "inside:Agent", PYTHONPATH=paths, **variables)
    wait_for(sleeping)
    tasks = tmp_path / "solutions" / "tasks"
    write_task(tasks / "quick", "host", solution=f"{SLEEP} || true", test="true", more=network)
    slow = f"{SLEEP}1"
    write_task(tasks / "slow", "host", solution=slow, test="true", more="[agent]\ntimeout_sec = 60")
    oracle = start_job(tasks, "-n", "2", **variables)
    wait_for(lambda: len(sleeping()) == 2 and sleeping(slow))
    for each in fillers:
        each.delete()
    cluster.prismctl("node", "crash", "agent1", "--yes")

    def have_ended() -> bool:
        for pid in sleeping():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return None not in (agent.poll(), oracle.poll())

    wait_for(have_ended)
    assert "was restarted" in fault_of(finish_job(agent, episodes)["inside"])
    results = finish_job(oracle, tasks)
    assert reward(results["quick"]) == 1
    assert "a time limit has run out" in fault_of(results["slow"])


async def test_a_time_limit_is_a_fault_before_the_cluster_knows_of_the_loss(
    tmp_path: Path, cluster: LocalDaemons, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PRISM_ON_NODE_LOSS", "restore")
    environment = PrismEnvironment(
        *(tmp_path, "limits", "limits__env", TrialPaths(trial_dir=tmp_path / "trial")),
        EnvironmentConfig(docker_image="host"),
        network_policy=NetworkPolicy(network_mode=NetworkMode.NO_NETWORK),
    )
    await environment.start(force_build=False)
    cluster.end("agent1")
    try:
        with pytest.raises(RuntimeRequestError, match="a time limit has run out"):
            await asyncio.wait_for(environment.exec("true"), 0.1)
    finally:
        cluster.up()
        with suppress(RuntimeRequestError):
            await environment.stop(delete=True)
    # If the cancellation was Ctrl-C, Harbor must not begin another attempt.
    task = asyncio.current_task()
    task.cancel()
    with suppress(asyncio.CancelledError):
        await asyncio.Event().wait()
    with pytest.raises(asyncio.CancelledError):
        await environment.start(force_build=False)
    task.uncancel()


def test_a_trial_gets_a_gpu_and_is_repeated_after_a_preemption(
    tmp_path: Path, prism: Prism
) -> None:
    node = {"path": "/dev/nvidia0", "hostPath": "/dev/full"}
    device = {"name": "0", "containerEdits": {"deviceNodes": [node]}}
    (tmp_path / "gpu.json").write_text(json.dumps({"kind": GPU, "devices": [device]}))
    tasks = tmp_path / "tasks"
    write_task(
        tasks / "gpu",
        "host",
        solution=f"{GATE}; touch /tmp/done",
        test="[ -c /dev/nvidia0 ] && [ -e /tmp/done ]",
        environment="gpus = 1",
    )
    with tempfile.TemporaryDirectory(prefix="prism-gpu-") as data:
        flags = (
            *("--name=gpu", f"--data-dir={data}", f"--control={USUAL_API}", "--on-exit=delete"),
            *("--listen=127.0.0.1:7200", "--metrics=127.0.0.1:9500", f"--cdi-spec-dir={tmp_path}"),
        )
        with subprocess.Popen([CHECKOUT / "bin/prism-agent", *flags]) as agent:
            try:
                prism.create(devices={GPU: 1}, wait_for_node=True).delete()
                job = start_job(tasks, "--max-retries", "1")
                [first] = all_waiting(prism, 1)
                with prism.create(devices={GPU: 1}, priority="interactive"):
                    assert first.info().reason == "PREEMPTED"
                assert reward(release(prism, job, tasks)["gpu"]) == 1
            finally:
                agent.terminate()


def test_each_phase_begins_with_its_own_network_rules(tmp_path: Path) -> None:
    def serve(listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                listener.accept()[0].close()

    def reaches(open_one: str, closed: str) -> str:
        return f"{FETCH} {open_one} 80 && ! {FETCH} {closed} 80"

    for address in (FIRST, SECOND):
        subprocess.run(["ip", "address", "add", address, "dev", "lo"], check=True)
    # Nothing but the change of the rules lies between the phases and their first commands.
    write_task(
        tmp_path / "tasks" / "phases",
        "host",
        solution=f"{reaches(FIRST, SECOND)} && touch /tmp/done",
        test=f"{reaches(SECOND, FIRST)} && [ -e /tmp/done ] && [ -e /tmp/closed ]",
        more=f'[agent]\nnetwork_mode = "allowlist"\nallowed_hosts = ["{FIRST}"]\n'
        f'[verifier]\nnetwork_mode = "allowlist"\nallowed_hosts = ["{SECOND}"]\n'
        f'[[verifier.collect]]\ncommand = "(: < /dev/tcp/{FIRST}/80) || touch /tmp/closed"',
        files={"docker-compose.yaml": SIDE},
    )
    with socket.create_server(("", 80)) as listener:
        threading.Thread(target=serve, args=(listener,), daemon=True).start()
        assert reward(run_job(tmp_path / "tasks")["phases"]) == 1


def test_a_job_adds_destinations_to_a_task_without_a_network(tmp_path: Path) -> None:
    address = "198.51.100.3"
    subprocess.run(["ip", "address", "add", address, "dev", "lo"], check=True)
    connect = f"bash -c ': < /dev/tcp/{address}/$0'"
    test = f"{connect} 8081 && ! {connect} 8082"
    write_task(tmp_path / "tasks" / "added", "host", solution="true", test=test)
    with socket.create_server((address, 8081)), socket.create_server((address, 8082)):
        rules = f"allow=example.org:443,{address}:8081"
        assert reward(run_job(tmp_path / "tasks", "--ek", rules)["added"]) == 1


def test_trials_and_builds_replay_what_their_rules_allow(
    tmp_path: Path, prism: Prism, debian: str
) -> None:
    def asks(host: str) -> str:
        """Succeeds if the proxy says that the recording lacks the answer. There is no server."""
        request = f"GET / HTTP/1.1\\r\\nHost: {host}\\r\\n\\r\\n"
        send = f'exec 3<> /dev/tcp/{host}/80 && printf "{request}" >&3'
        return f"bash -c '{send} && head -1 <&3 | grep 424'"

    prism.create(downloads="record:empty", allow_dns=["*"]).delete()
    tasks = tmp_path / "tasks"
    one = asks("one.example.org")
    two = asks("two.example.org")
    write_task(
        tasks / "allowed",
        "",
        solution=f"{one} || touch /tmp/closed",
        test=f"[ -e /tmp/closed ] && {one} && ! {two}",
        more='[verifier]\nnetwork_mode = "allowlist"\nallowed_hosts = ["one.example.org"]',
        files={"Dockerfile": f"FROM {debian}\nRUN {two}"},
    )
    write_task(tasks / "closed", debian, solution="true", test=f"! {one}")
    results = run_job(tasks, "--ek", "downloads=replay:empty")
    assert reward(results["allowed"]) == reward(results["closed"]) == 1
    (log,) = tmp_path.rglob("allowed__*/trial.log")
    assert "http://one.example.org/" in log.read_text().partition("The recording lacks")[2]


async def test_commands_behave_as_in_docker(tmp_path: Path) -> None:
    (tmp_path / "docker-compose.yaml").write_text(SIDE)
    environment = PrismEnvironment(
        *(tmp_path, "commands", "commands__env", TrialPaths(trial_dir=tmp_path / "trial")),
        EnvironmentConfig(docker_image="host"),
        network_policy=NetworkPolicy(network_mode=NetworkMode.NO_NETWORK),
    )
    lines: list[str] = []

    async def on_output(text: str, _stream: str) -> None:
        lines.append(text)
        await environment.sandbox.files.write("/tmp/go", "")

    try:
        await environment.start(force_build=False)
        with environment.scoped_output_callback(on_output):
            command = f"printf a; echo b; {GATE}; printf c >&2; exit 3"
            result = await environment.exec(command, timeout_sec=60)
        assert result.stdout == "ab\nc"
        assert result.stderr is None
        assert result.return_code == 3
        assert lines == ["ab\n", "c"]

        with pytest.raises(RuntimeError, match="timed out after 1 seconds"):
            await environment.exec("sleep 1001 & wait", timeout_sec=1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(environment.exec("sleep 1002 & wait"), 2)
        await environment.exec("sleep 1003 &", timeout_sec=60)
        running = await environment.exec("cat /proc/[0-9]*/cmdline | grep -zx '100[123]' | wc -c")
        assert running.stdout == "15\n"

        for wrong in ({"user": "no-such-user"}, {"cwd": "/missing"}):
            assert (await environment.exec("true", **wrong)).return_code in (126, 127)
        # A missing file is no fault, and neither is a service that Harbor stops.
        with pytest.raises(PrismError):
            await environment.download_file("/missing", tmp_path / "missing")
        await environment.stop_service("main")
        await environment.service_exec("echo $0 > /tmp/shell", service="side")
        await environment.service_download_file("/tmp/shell", tmp_path / "shell", service="side")
        assert (tmp_path / "shell").read_text() == "sh\n"
    finally:
        await environment.stop(delete=True)
