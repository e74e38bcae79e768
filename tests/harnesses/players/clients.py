"""One episode with each package that only runs commands. The loop of the agent is ours."""

import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from script import IMAGE, converse, converse_async


def with_sdk() -> float:
    from prism_client import Prism, Sandbox

    def play(sandbox: Sandbox) -> bool:
        def run(command: str) -> str:
            result = sandbox.exec(command, session="main")
            return f"{result.stdout}{result.exit_code}"

        return converse(run)

    with Prism() as prism:
        return prism.rollout(play)


def with_e2b() -> bool:
    import e2b

    def run(command: str) -> str:
        try:
            result = sandbox.commands.run(command, timeout=0, request_timeout=600)
        except e2b.CommandExitException as failure:
            result = failure
        return f"{result.stdout}{result.exit_code}"

    with e2b.Sandbox.create(timeout=3600) as sandbox:
        return converse(run)


def _run_program(*argv: str) -> str:
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    return f"{done.stdout}{done.stderr}{done.returncode}"


def with_docker() -> bool:
    start = ("docker", "run", "-d", IMAGE, "sleep", "2h")
    container = subprocess.check_output(start, text=True).strip()
    try:
        return converse(lambda it: _run_program("docker", "exec", container, "sh", "-c", it))
    finally:
        _run_program("docker", "rm", "-f", container)


def with_ssh() -> bool:
    from prism_client import Sandbox

    proxy = f"-oProxyCommand={sys.executable} -m prism_cli ssh proxy %h"
    options = ("-Fnone", "-q", "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null")
    with Sandbox.create() as sandbox:
        host = f"root@{sandbox.name}.prism"
        return converse(lambda it: _run_program("ssh", proxy, *options, host, it))


async def with_mcp() -> bool:
    from mcp import Client

    async def run(command: str) -> str:
        result = await client.call_tool("run_command", {"sandbox": name, "command": command})
        return result.content[0].text

    async with Client(f"{os.environ['E2B_SANDBOX_URL']}/mcp") as client:
        name = (await client.call_tool("create_sandbox", {})).content[0].text.split()[2]
        try:
            return await converse_async(run)
        finally:
            await client.call_tool("delete_sandbox", {"sandbox": name})


def with_sandbox_fusion() -> bool:
    import sandbox_fusion as fusion

    earlier = []

    def run(command: str) -> str:
        # Each request gets a new sandbox.
        code = "\n".join((*earlier, command))
        earlier.append(f"({command}) >/dev/null 2>&1")
        request = fusion.RunCodeRequest(code=code, language="bash", run_timeout=30)
        result = fusion.run_code(request, os.environ["E2B_SANDBOX_URL"], max_attempts=1).run_result
        return f"{result.stdout}{result.return_code}"

    return converse(run)


async def with_swe_rex() -> bool:
    from swerex.runtime.abstract import Command

    from prism_client.integrations.swe_rex import PrismDeployment

    async def run(command: str) -> str:
        result = await deployment.runtime.execute(Command(command=command, shell=True))
        return f"{result.stdout}{result.exit_code}"

    deployment = PrismDeployment(image="host", server_directory=_install_server())
    await deployment.start()
    try:
        return await converse_async(run)
    finally:
        await deployment.stop()


def _install_server() -> str:
    """Install the server of SWE-ReX once, for the Python of the image "host"."""
    folder = Path(sys.prefix, "swe-rex-server")
    if not folder.exists():
        version = subprocess.check_output(("/usr/bin/python3", "-V"), text=True).split()[1]
        pip = (sys.executable, "-m", "pip", "install", "-q", "--only-binary=:all:", "--no-compile")
        subprocess.run((*pip, "--python-version", version, "-t", folder, "swe-rex"), check=True)
    return str(folder)


async def with_verifiers() -> bool:
    from verifiers.v1.runtimes.e2b import E2BConfig, E2BRuntime

    async def run(command: str) -> str:
        result = await runtime.run(["sh", "-c", command], {})
        return f"{result.stdout}{result.exit_code}"

    runtime = E2BRuntime(E2BConfig(image=IMAGE, creates_per_sec=0))
    await runtime.start()
    try:
        return await converse_async(run)
    finally:
        await runtime.stop()


async def with_nemo_gym() -> bool:
    from nemo_gym.sandbox import AsyncSandbox, SandboxSpec

    async def run(command: str) -> str:
        try:
            result = await sandbox.exec(command, timeout_s=600, user="root")
        except Exception as error:  # noqa: BLE001 - its simple_agent shows them to the model too
            return repr(error)
        return f"{result.stdout}{result.return_code}"

    spec = SandboxSpec(provider_options={"template": IMAGE}, ttl_s=3600)
    sandbox = await AsyncSandbox({"e2b": {}}, spec).start()
    try:
        return await converse_async(run)
    finally:
        with suppress(Exception):
            await sandbox.stop()
