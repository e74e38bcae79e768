"""An environment for mini-SWE-agent: the agent's commands run in a Prism sandbox.

In a configuration file:

    environment:
      environment_class: prism_client.integrations.mini_swe_agent.PrismEnvironment
      image: python:3.12-slim

In a program:

    from minisweagent.agents.default import DefaultAgent
    from minisweagent.config import get_config_from_spec
    from minisweagent.models import get_model
    from prism_client.integrations.mini_swe_agent import PrismEnvironment

    settings = get_config_from_spec("default.yaml")["agent"]
    environment = PrismEnvironment(image="python:3.12-slim", sandbox={"memory": "4Gi"})
    agent = DefaultAgent(get_model("anthropic/claude-sonnet-4-5"), environment, **settings)
    print(agent.run("Write primes.py, which prints the first 100 primes")["submission"])

For SWE-bench, call this module in place of `mini-extra`. It replaces the environment "docker",
because mini-SWE-agent sets the image of each task only for its own environments:

    python -m prism_client.integrations.mini_swe_agent swebench --subset verified --workers 20
"""

import dataclasses
import importlib
import math
import os
import threading
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

from minisweagent import environments
from minisweagent.environments.docker import DockerEnvironment, DockerEnvironmentConfig
from pydantic import Field, field_validator

from prism_client import ClusterFaultError, ExecTimeoutError, PrismError, Result, Sandbox
from prism_client.aio.exec import OUTPUT_LIMIT_BYTES
from prism_client.aio.operations import commands
from prism_client.aio.rollouts import ATTEMPTS
from prism_client.aio.sandbox import reference_of
from prism_client.integrations.durations import Seconds
from prism_client.integrations.entrypoints import start_entrypoint
from prism_client.integrations.faults import FaultLatch
from prism_client.integrations.results import memory_note, output_of
from prism_client.shells import bash_or_sh, run_after
from prism_client.sync.event_loop import run

#: Redirects standard error to standard output, which keeps their order.
_MERGE_OUTPUT: Final = "exec 2>&1"
#: The faults of the SWE-bench instance that this thread runs.
_instance_faults: Final[ContextVar[FaultLatch]] = ContextVar("instance_faults")


class PrismEnvironmentConfig(DockerEnvironmentConfig):
    """Settings of `PrismEnvironment`.

    They are the same as for mini-SWE-agent's DockerEnvironment, so that its configuration files
    work. `executable` and `pull_timeout` have no effect, and `run_args` can only have `--rm`.
    """

    image: str = "host"
    """Image of the sandbox, such as "python:3.12-slim"."""
    timeout: Seconds = 30
    """Time after which a command is killed: seconds, or text such as "10m"."""
    container_timeout: Seconds = 7200
    """Time after which the cluster deletes the sandbox, whatever happens."""
    sandbox: dict[str, Any] = Field(default_factory=dict)
    """More options of `prism_client.Sandbox.create`, such as {"memory": "4Gi", "cpu": 2}."""

    @field_validator("run_args")
    @classmethod
    def _refuse_run_args(cls, arguments: list[str]) -> list[str]:
        if others := [each for each in arguments if each != "--rm"]:
            raise ValueError(
                f"Prism does not support {' '.join(others)}: set run_args to [], and write the "
                "options in `sandbox`, or use the environment `docker` with `prismctl docker`"
            )
        return arguments


class PrismEnvironment(DockerEnvironment):
    """Runs the commands of mini-SWE-agent in a sandbox.

    The sandbox is deleted by `cleanup`, when the object or the program ends, and at the latest
    after `container_timeout`.

    Args:
        options: See `PrismEnvironmentConfig`.

    Raises:
        PrismError: The sandbox cannot be created.
    """

    def __init__(self, **options: Any) -> None:
        self._faults = _instance_faults.get(FaultLatch())
        with self._faults.guard():
            super().__init__(**{"config_class": PrismEnvironmentConfig} | options)

    def __del__(self) -> None:
        """Do nothing: `_deletion` deletes the sandbox, also when the program ends."""

    def _start_container(self) -> None:
        """Create the sandbox. The base class calls this at the end of its constructor."""
        options = {"ttl": self.config.container_timeout} | self.config.sandbox
        self._sandbox = Sandbox.create(self.config.image, **options)
        self._deletion = weakref.finalize(self, _delete, self._sandbox)
        self.container_id = self._sandbox.id
        self.logger.info("Created sandbox %s", self._sandbox.name)
        # Create the working directory, as `docker run --workdir` does.
        if not self._sandbox.files.exists(self.config.cwd):
            self._sandbox.files.make_directory(self.config.cwd)
        if "start_command" not in options:
            command = ("sleep", str(math.ceil(self.config.container_timeout)))
            start_entrypoint(self._sandbox, command, self.config.cwd)

    def get_template_vars(self, **variables: Any) -> dict[str, Any]:
        """Return the values for the agent's templates; `system`, `release` … are the sandbox's."""
        return dict(super().get_template_vars(**self._system | variables))

    @cached_property
    def _system(self) -> dict[str, str]:
        """The fields of `platform.uname()` in the sandbox."""
        names = {"system": "-s", "node": "-n", "release": "-r", "version": "-v", "machine": "-m"}
        command = "; ".join(f"uname {option}" for option in names.values())
        with self._faults.guard():
            result = self._exec(command, check=True, helper=True)
        return dict(zip(names, result.stdout.splitlines(), strict=True))

    def _exec(self, command: str | list[str], **options: Any) -> Result:
        return run(commands.run(reference_of(self._sandbox._async), command, **options))

    def execute(
        self, action: dict[str, Any], cwd: str = "", *, timeout: int | None = None
    ) -> dict[str, Any]:
        """Run the command of an action, and return its output and exit status.

        Args:
            action: Its "command" is passed to the interpreter, by default `bash -lc`. If the image
                has no bash, sh takes its place.
            cwd: Working directory. Default: the configured one.
            timeout: Seconds after which the command is killed. Default: the configured timeout.

        Raises:
            minisweagent.exceptions.Submitted: The command says that the task is complete.
            ClusterFaultError: The run must be repeated. The model does not see this error.
        """
        forwarded = {
            name: os.environ[name] for name in self.config.forward_env if name in os.environ
        }
        argv = [*self.config.interpreter, action.get("command", "")]
        output: dict[str, Any]
        try:
            with self._faults.guard():
                result = self._exec(
                    bash_or_sh(*argv[1:], before=_MERGE_OUTPUT)
                    if argv[0] == "bash"
                    else run_after(_MERGE_OUTPUT, *argv),
                    cwd=cwd or self.config.cwd,
                    env=forwarded | self.config.env,
                    timeout=timeout or self.config.timeout,
                    output_limit=OUTPUT_LIMIT_BYTES,
                    listed_argv=argv,
                )
            output = {
                "output": output_of(result),
                "returncode": result.exit_code,
                "exception_info": memory_note(result),
                "extra": {"usage": result.usage and dataclasses.asdict(result.usage)},
            }
        except ClusterFaultError:
            raise
        except PrismError as error:
            output = {
                "output": output_of(error.result) if isinstance(error, ExecTimeoutError) else "",
                "returncode": -1,
                "exception_info": f"An error occurred while executing the command: {error}",
                "extra": {"exception_type": type(error).__name__, "exception": str(error)},
            }
        self._check_finished(output)
        return output

    def cleanup(self) -> None:
        """Delete the sandbox."""
        self._deletion.detach()
        self._sandbox.delete()


def _delete(sandbox: Sandbox) -> None:
    """Delete the sandbox of an environment that nobody uses any more."""
    if threading.main_thread().is_alive():
        # The garbage collector may call this in the client's own thread, which the deletion needs.
        threading.Thread(target=sandbox.delete).start()
    else:  # The program is ending, and cannot start threads.
        sandbox.delete()


def _repeat_after_faults(
    process: Callable[..., None], instance: dict[str, Any], output: Path, *arguments: Any
) -> None:
    """Run an instance of SWE-bench. After any error, `process` submits an empty patch."""
    from minisweagent.run.benchmarks.swebench import remove_from_preds_file

    for _ in range(ATTEMPTS):
        faults = FaultLatch()
        token = _instance_faults.set(faults)
        try:
            process(instance, output, *arguments)
        finally:
            _instance_faults.reset(token)
        if faults.fault is None:
            return
        remove_from_preds_file(output / "preds.json", instance["instance_id"])


def replace_docker() -> None:
    """Let mini-SWE-agent use sandboxes for "docker", and repeat SWE-bench after faults."""
    from minisweagent.run.benchmarks import swebench

    environments._ENVIRONMENT_MAPPING["docker"] = f"{__name__}.PrismEnvironment"
    swebench.process_instance = partial(_repeat_after_faults, swebench.process_instance)


def main() -> None:
    """Run `mini-extra` with sandboxes in place of Docker containers."""
    from minisweagent.run.utilities import mini_extra

    replace_docker()
    mini_extra.main()


if __name__ == "__main__":
    # mini-SWE-agent imports this module by its name, and both must share `_instance_faults`.
    importlib.import_module("prism_client.integrations.mini_swe_agent").main()
