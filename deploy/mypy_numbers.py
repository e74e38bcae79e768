"""A plugin for mypy that reports numbers that are not read by `prism_contract/numerals.py`.

Only the type tells `int(text)` from `int(seconds)`, so ruff cannot check this. A value of the type
`Any` is not reported.
"""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from mypy.nodes import NameExpr, StrExpr
from mypy.plugin import FunctionContext, MethodContext, Plugin
from mypy.types import Type

#: The files and folders that may use Python's own parsers.
_EXEMPT: Final = (
    "prism_contract/numerals.py",
    # These read numbers of the node's own kernel and launchers.
    "prism_agent/api/health.py",
    "prism_agent/data/disks/disk.py",
    "prism_agent/data/snapshots/filling.py",
    "prism_agent/data/snapshots/scan.py",
    "prism_agent/data/workers/parent.py",
    "prism_agent/linux/",
    "prism_agent/node/vitals.py",
    "prism_agent/runtime/gvisor/runtime.py",
    "prism_agent/runtime/namespaces/runtime.py",
    "prism_agent/runtime/vm/kernel.py",
    "prism_agent/sandboxes/disk_guard.py",
    "prism_agent/sandboxes/memory_guard.py",
    "prism_daemon_base/confinement/",
    # `make down` runs this without Prism's packages.
    "prism_cli/local/cluster.py",
    # YAML in Docker Compose has Go's numbers, with underscores and prefixes.
    "prism_client/compose/documents.py",
    # Inspect converts its scores with `float()`.
    "prism_client/integrations/inspect_ai/hooks.py",
    # These run in a sandbox, without Prism's packages.
    "prism_gateway/e2b/interpreter/programs/",
)
_PARSERS: Final = ("builtins.int", "builtins.float")
_TESTS: Final = ("builtins.str.isdigit", "builtins.str.isdecimal", "builtins.str.isnumeric")
_TEXT: Final = re.compile(r"\b(str|bytes|bytearray)\b")


def _report(call: FunctionContext | MethodContext) -> Type:
    path = Path(call.api.path).as_posix()
    if not any(each in path for each in _EXEMPT):
        call.api.fail("Read numbers in texts with prism_contract.numerals", call.context)
    return call.default_return_type


def _check_call(call: FunctionContext) -> Type:
    match call.args:
        case [[value], *_] if not isinstance(value, StrExpr):  # `float("inf")` is allowed
            if _TEXT.search(str(call.arg_types[0][0])):
                _report(call)
    return call.default_return_type


def _check_map(call: FunctionContext) -> Type:
    match call.args:
        case [[NameExpr(fullname=name)], [_], *_] if name in _PARSERS:
            if _TEXT.search(str(call.arg_types[1][0])):
                _report(call)
    return call.default_return_type


class _Numbers(Plugin):
    def get_function_hook(self, fullname: str) -> Callable[[FunctionContext], Type] | None:
        if fullname == "builtins.map":
            return _check_map
        return _check_call if fullname in _PARSERS else None

    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        return _report if fullname in _TESTS else None


def plugin(_version: str) -> type[Plugin]:
    """Return the plugin. mypy calls this."""
    return _Numbers
