"""Loads integrations with stand-ins for their frameworks, which are not installed."""

import runpy
import sys
from typing import Any
from unittest.mock import Mock, patch

from prism_client import integrations


def load(file: str, framework: Mock, modules: str) -> dict[str, Any]:
    """Return the globals of an integration, with a stand-in for the modules that it imports."""
    with patch.dict(sys.modules, dict.fromkeys(modules.split(), framework)):
        return runpy.run_path(f"{integrations.__path__[0]}/{file}")


def create_executor(sandbox: Mock, framework: Mock) -> Any:
    """Return an executor of smolagents whose base class is a stand-in."""

    class Base:
        FINAL_ANSWER_EXCEPTION = "FinalAnswerException"
        _deserialize_final_answer = framework.deserialize

        def __init__(self, *arguments: Any) -> None:
            self.additional_imports, self.logger, self.allow_pickle = arguments

    framework.RemotePythonExecutor = Base
    framework.AgentError = RuntimeError
    framework.AgentLogger = Mock
    modules = """PIL PIL.Image smolagents.local_python_executor smolagents.monitoring
        smolagents.remote_executors smolagents.tools smolagents.utils"""
    return load("smolagents/executor.py", framework, modules)["PrismExecutor"](sandbox=sandbox)
