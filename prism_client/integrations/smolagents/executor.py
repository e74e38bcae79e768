"""The executor that smolagents gives an agent's code to."""

import base64
import json
from collections.abc import Sequence
from io import BytesIO
from typing import Any, Final

import PIL.Image
from smolagents.local_python_executor import CodeOutput
from smolagents.monitoring import AgentLogger
from smolagents.remote_executors import RemotePythonExecutor
from smolagents.tools import get_tools_definition_code
from smolagents.utils import AgentError, truncate_content

from prism_client import InvalidArgumentError, Sandbox
from prism_client.arguments import to_seconds
from prism_client.integrations.faults import FaultLatch
from prism_client.integrations.smolagents.session import PythonSession, SessionEndedError

#: Maximum output that an agent gets from one step, as with the local executor of smolagents.
_OUTPUT_CHARACTERS_MAX: Final = 50_000
_PIP: Final = ["python3", "-m", "pip", "install", "--no-compile", "-q", "--"]
#: Some images protect the packages of their system. In a sandbox there is nothing to protect.
_PIP_SETTINGS: Final = {
    "PIP_BREAK_SYSTEM_PACKAGES": "1",
    "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    "PIP_ROOT_USER_ACTION": "ignore",
}
#: This idle timeout stops the sandbox of a crashed program. While the program runs, its Python
#: session keeps the sandbox busy.
_IDLE_TIMEOUT_S: Final = 3600
#: smolagents imports these packages for each agent, but needs them only for images and arrays in
#: answers.
_OPTIONAL_PACKAGES: Final = frozenset({"PIL", "numpy"})


class PrismExecutor(RemotePythonExecutor):
    """Runs Python code in a sandbox, and keeps its variables from step to step.

    If the code crashes its process, the next step gets a new one, with the agent's tools.

    Args:
        additional_imports: Packages to install with pip.
        logger: Gets the output of tools and errors. Default: a new one.
        allow_pickle: Also accept final answers that only pickle can transfer. Reading them runs
            code of the sandbox on this machine: use it only with code that you trust.
        sandbox: The sandbox to use. Its image needs python3. Default: a new one, with the system
            directories of its node, which stops if it is idle, and starts again for the next code.
        code_timeout: Time after which the code of a step is interrupted: seconds, or text such as
            "5m". 0: never.

    Raises:
        ExecError: pip cannot install the packages.
    """

    def __init__(
        self,
        additional_imports: Sequence[str] = (),
        logger: AgentLogger | None = None,
        allow_pickle: bool = False,
        *,
        sandbox: Sandbox | None = None,
        code_timeout: float | str = "5m",
    ) -> None:
        super().__init__(list(additional_imports), logger or AgentLogger(), allow_pickle)
        self._code_timeout = to_seconds("code_timeout", code_timeout)
        if self._code_timeout < 0:
            raise InvalidArgumentError("code_timeout: must not be negative", field="code_timeout")
        self._session: PythonSession | None = None
        self._faults = FaultLatch()
        self._variables: dict[str, Any] = {}
        self._tools: dict[str, Any] = {}
        self.sandbox = sandbox or Sandbox.create(idle_timeout=_IDLE_TIMEOUT_S, on_idle="stop")
        try:
            self.installed_packages = self.install_packages(self.additional_imports)
        except BaseException:
            self.cleanup()
            raise

    @property
    def state(self) -> dict[str, Any]:
        """No variables, because they are in the sandbox.

        An agent shows each exception of its executor to the model. It reads this attribute first,
        so only an exception from here ends the run.

        Raises:
            ClusterFaultError: The cluster has failed.
        """
        self._faults.check()
        return {}

    def cleanup(self) -> None:
        """Delete the sandbox. `with` does this at the end of an agent's block."""
        self.sandbox.delete()

    def install_packages(self, additional_imports: list[str]) -> list[str]:
        """Install packages with pip, and return their names.

        Raises:
            ExecError: pip failed, perhaps because the sandbox has no network.
        """
        if additional_imports:
            command = [*_PIP, *additional_imports]
            self.sandbox.exec(command, env=_PIP_SETTINGS, check=True)
        return additional_imports

    def send_variables(self, variables: dict[str, Any]) -> None:
        """Set variables for the code."""
        super().send_variables(variables)
        self._variables |= variables

    def send_tools(self, tools: dict[str, Any]) -> None:
        """Define tools for the code, and install the packages that they need."""
        # The patch lets `final_answer` end the code. A tool with `_forward` is already patched.
        new = [tool for tool in tools.values() if not hasattr(tool, "_forward")]
        needed = {package for tool in new for package in tool.to_dict()["requirements"]}
        if tools.get("final_answer") in new:
            self._patch_final_answer_with_exception(tools["final_answer"])
        missing = sorted(needed - {"smolagents", *self.installed_packages})
        self.install_packages(["pillow" if package == "PIL" else package for package in missing])
        self.installed_packages += missing
        code = get_tools_definition_code(tools)
        for package in _OPTIONAL_PACKAGES - needed:
            code = code.replace(f"\nimport {package}\n", "\n")
        self.run_code_raise_errors(code)
        self._tools |= tools

    def run_code_raise_errors(self, code: str) -> CodeOutput:
        """Run a piece of code.

        Returns:
            The value of the last line or the final answer, and what the code has written.

        Raises:
            AgentError: The code failed; the message has its output and the traceback.
        """
        if self._session is None:
            with self._faults.guard():
                self._session = PythonSession(self.sandbox)
            # An earlier process has ended, so restore its variables and tools.
            if self._tools:
                self.send_variables(self._variables)
                self.send_tools(self._tools)
        try:
            with self._faults.guard():
                result, written = self._session.run(code, self._code_timeout)
        except BaseException as error:
            self._session = None
            if not isinstance(error, SessionEndedError):
                raise
            logs = truncate_content(str(error), _OUTPUT_CHARACTERS_MAX)
            message = f"{logs}\nAll variables are lost. The next code runs in a new process."
            raise AgentError(message, self.logger) from None
        logs = truncate_content(written, _OUTPUT_CHARACTERS_MAX)
        if result.get("error") == self.FINAL_ANSWER_EXCEPTION:
            _check_images(result["message"])
            answer = self._deserialize_final_answer(result["message"], self.allow_pickle)
            return CodeOutput(output=answer, logs=logs, is_final_answer=True)
        if "error" in result:
            raise AgentError(f"{logs}\n{result['traceback']}".strip(), self.logger)
        output = result.get("text")
        if result.get("image"):
            output = _open_png(result["image"])
        return CodeOutput(output=output, logs=logs, is_final_answer=False)


def _open_png(encoded: str) -> PIL.Image.Image:
    """Open an image from the sandbox. For EPS, Pillow would run Ghostscript on this machine."""
    return PIL.Image.open(BytesIO(base64.b64decode(encoded)), formats=["PNG"])


def _check_images(answer: str) -> None:
    """Refuse a final answer with an image that is not a PNG. smolagents opens any format."""

    def check(value: dict[str, Any]) -> None:
        if value.get("__type__") == "PIL.Image":
            _open_png(value["data"])

    if answer.startswith("safe:"):
        json.loads(answer.removeprefix("safe:"), object_hook=check)
