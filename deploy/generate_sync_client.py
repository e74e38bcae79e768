"""Writes the sync classes of the SDK from the async ones: the same names, types and docstrings.

Each sync object holds an async object, and each method runs the async method in the event loop of
`prism_client/sync/event_loop.py`. So the logic exists once (docs/adr/0285).

Usage: python deploy/generate_sync_client.py [--check]
"""

import ast
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
#: The asynchronous client, which is written by hand.
SOURCE = ROOT / "prism_client/aio"
#: The package in which each run overwrites the generated modules.
TARGET = ROOT / "prism_client/sync"
#: Modules with public classes. A module may use those before it.
MODULES = (
    "exec",
    "file_watch",
    "files",
    "snapshot_files",
    "histories",
    "sandbox",
    "volumes",
    "recordings",
    "secrets",
    "stored",
    "prism",
)
#: Names that the sync classes do not have.
_HIDDEN = {"__init__", "__new__", "__repr__", "__getstate__", "__setstate__"}


def to_sync_text(text: str) -> str:
    """Return a docstring or a type as it is written without asyncio."""
    text = re.sub(r"\b(async |await )", "", text)
    text = re.sub(r"\bAwaitable\[(\w+)\]", r"\1", text)
    text = re.sub(r"\bAsync(?=[A-Z])", "", text)
    return text.replace("asyncio", "ordinary code")


class Method:
    """One method of an async class.

    Args:
        node: Its syntax tree.
        async_classes: Names of the async classes that have a sync twin.
    """

    def __init__(self, node: ast.FunctionDef | ast.AsyncFunctionDef, async_classes: set[str]):
        self.node = node
        self.decorators = {ast.unparse(each) for each in node.decorator_list}
        self.returns = ast.unparse(node.returns).strip("'") if node.returns else "None"
        self._async_classes = async_classes

    def write(self, class_name: str) -> str:
        """Return the code of the sync method."""
        name = {"__aenter__": "__enter__", "__aexit__": "__exit__", "__aiter__": "__iter__"}.get(
            self.node.name, self.node.name
        )
        is_class_method = "classmethod" in self.decorators
        owner = f"Async{class_name}" if is_class_method else "self._async"
        call = f"{owner}.{self.node.name}({self._pass_arguments()})"
        returns = to_sync_text(self.returns)
        lines = ["@classmethod"] if is_class_method else []
        if "property" in self.decorators:
            lines = ["@property"]
            body = self._wrap(f"self._async.{self.node.name}", class_name, is_class_method)
        elif self.node.name == "__aenter__":
            body = "return self"
        elif self.node.name == "__aiter__":
            body = "return iterate(self._async)"
        elif "asynccontextmanager" in self.decorators:
            returns = returns.replace("Iterator", "AbstractContextManager")
            body = f"return enter({call}{self._wrap_values()})"
        elif self.returns.startswith("AsyncIterator"):
            body = f"return iterate({call})"
        elif isinstance(self.node, ast.FunctionDef):
            body = call if returns == "None" else f"return {call}"
        else:
            body = self._wrap(f"run({call})", class_name, is_class_method)
        arguments = to_sync_text(ast.unparse(self.node.args))
        lines.append(f"def {name}({arguments}) -> {_quote(returns, class_name)}:")
        if docstring := ast.get_docstring(self.node):
            lines.append(f'    """{_indent(to_sync_text(docstring))}"""')
        lines.append(f"    {body}")
        return "\n".join(
            f"    {line}" if line else "" for text in lines for line in text.split("\n")
        )

    def _wrap_values(self) -> str:
        """Return the argument that lets a context manager return a dict of sync objects."""
        for name in self._async_classes:
            if self.returns == f"AsyncIterator[dict[str, {name}]]":
                sync = name.removeprefix("Async")
                return f", lambda found: {{key: {sync}(each) for key, each in found.items()}}"
        return ""

    def _wrap(self, result: str, class_name: str, is_class_method: bool) -> str:
        """Return the statement that returns a result; async objects become sync objects."""
        if self.returns == "None":
            return result
        for name in self._async_classes:
            sync = name.removeprefix("Async")
            if self.returns == name:
                wrapper = "cls" if is_class_method and sync == class_name else sync
                return f"return {wrapper}({result})"
            if self.returns == f"list[{name}]":
                return f"return wrap_each({sync}, lambda: {result})"
        return f"return {result}"

    def _pass_arguments(self) -> str:
        arguments = self.node.args
        passed = [self._unwrap(each) for each in arguments.args[1:]]
        if arguments.vararg:
            passed.append(f"*{arguments.vararg.arg}")
        passed += [f"{each.arg}={self._unwrap(each)}" for each in arguments.kwonlyargs]
        if arguments.kwarg:
            passed.append(f"**{arguments.kwarg.arg}")
        return ", ".join(passed)

    def _unwrap(self, argument: ast.arg) -> str:
        """Return an argument for the async method; sync objects become async objects."""
        annotation = ast.unparse(argument.annotation) if argument.annotation else ""
        if annotation.startswith("Callable[[AsyncSandbox]"):
            return f"in_calling_thread(lambda it: {argument.arg}(Sandbox(it)))"
        if any(name in annotation for name in self._async_classes):
            return f"[it._async if isinstance(it, Sandbox) else it for it in {argument.arg}]"
        return argument.arg


def _quote(returns: str, class_name: str) -> str:
    """Put a type in quotes if it is the class that is being defined."""
    return f'"{returns}"' if re.search(rf"\b{class_name}\b", returns) else returns


def _indent(docstring: str) -> str:
    lines = docstring.split("\n")
    text = "\n".join([lines[0], *(f"    {line}" if line else "" for line in lines[1:])])
    return text if len(lines) == 1 else f"{text}\n    "


def write_class(node: ast.ClassDef, async_classes: set[str]) -> str:
    """Return the code of the sync twin of a class."""
    name = node.name.removeprefix("Async")
    docstring = to_sync_text(ast.get_docstring(node) or "")
    methods = [
        Method(each, async_classes)
        for each in node.body
        if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    init = next(each.node for each in methods if each.node.name in ("__init__", "__new__"))
    is_text = init.name == "__new__"
    is_made_by_users = node.name == "AsyncPrism"
    bases = ", ".join(ast.unparse(each) for each in node.bases)
    lines = [f"class {name}({bases}):", f'    """{_indent(docstring)}"""', ""]
    if is_made_by_users:
        arguments = ast.unparse(init.args)
        passed = Method(init, async_classes)._pass_arguments()
        lines += [
            f"    def __init__({arguments}) -> None:",
            f"        self._async = run(_make({passed}))",
            "        self.volumes = Volumes(self._async.volumes)",
            "        self.recordings = Recordings(self._async.recordings)",
            "        self.secrets = Secrets(self._async.secrets)",
            "        self.snapshots = Snapshots(self._async.snapshots)",
            "        self.histories = Histories(self._async.histories)",
            "        self.images = Images(self._async.images)",
        ]
    elif is_text:
        lines += [
            f"    _async: {node.name}",
            "",
            f'    def __new__(cls, asynchronous: {node.name}) -> "{name}":',
            '        """Return the same text."""',
            "        made = super().__new__(cls, asynchronous)",
            "        made._async = asynchronous",
            "        return made",
        ]
    else:
        lines += [
            f"    def __init__(self, asynchronous: {node.name}) -> None:",
            "        self._async = asynchronous",
        ]
        if "files" in docstring and name == "Sandbox":
            lines.append("        self.files = Files(asynchronous.files)")
    if not is_text:
        lines += ["", "    def __repr__(self) -> str:"]
        lines += [f'        return repr(self._async).replace("{node.name}", "{name}")']
    for method in methods:
        if method.node.name in _HIDDEN or re.match(r"_[^_]", method.node.name):
            continue
        lines += ["", method.write(name)]
    code = "\n".join(lines)
    if is_made_by_users:
        arguments = ast.unparse(init.args).removeprefix("self, ")
        passed = Method(init, async_classes)._pass_arguments()
        code += (
            f"\n\n\nasync def _make({arguments}) -> {node.name}:\n"
            f'    """Create the async object in the event loop to which it belongs."""\n'
            f"    return {node.name}({passed})"
        )
    return code


def read_module(module: str) -> ast.Module:
    """Return the syntax tree of a module, in which each class has the methods of its parts.

    A part is a base class from a module MODULE_*.py, such as sandbox_commands.py. It has no sync
    twin of its own.
    """
    tree = ast.parse((SOURCE / f"{module}.py").read_text())
    parts: dict[str, ast.ClassDef] = {}
    for path in sorted(SOURCE.glob(f"{module}_*.py")):
        for each in ast.parse(path.read_text()).body:
            if isinstance(each, ast.ClassDef):
                parts[each.name] = each
            elif isinstance(each, ast.Import | ast.ImportFrom):
                tree.body.append(each)
    for node in tree.body:
        if isinstance(node, ast.ClassDef):
            _merge_parts(node, parts)
    return tree


def _merge_parts(node: ast.ClassDef, parts: dict[str, ast.ClassDef]) -> None:
    """Replace the parts among the bases of a class by their methods and their own bases."""
    bases = {ast.unparse(each): each for each in node.bases}
    while found := [name for name in bases if name in parts]:
        for name in found:
            del bases[name]
            node.body += parts[name].body
        bases |= {ast.unparse(each): each for name in found for each in parts[name].bases}
    node.bases = [*bases.values()]


def write_module(module: str, async_classes: set[str]) -> str:
    """Return the code of the sync twin of a module."""
    tree = read_module(module)
    classes = [
        each for each in tree.body if isinstance(each, ast.ClassDef) and "Async" in each.name
    ]
    async_classes |= {each.name for each in classes}
    code = "\n\n\n".join(write_class(each, async_classes) for each in classes)
    imports = dict.fromkeys(
        ast.unparse(each) for each in tree.body if isinstance(each, ast.Import | ast.ImportFrom)
    )
    # Types and constants that the signatures use; ruff removes what is not used.
    constants = [
        target.id
        for each in tree.body
        if isinstance(each, ast.Assign | ast.AnnAssign)
        for target in (each.targets if isinstance(each, ast.Assign) else [each.target])
        if isinstance(target, ast.Name) and not target.id.startswith("_")
    ]
    names = [*constants, *(each.name for each in classes)]
    twins = [
        f"from prism_client.sync.{earlier} import {name.removeprefix('Async')}"
        for earlier in MODULES[: MODULES.index(module)]
        for name in _classes_of(earlier)
    ]
    return "\n".join(
        [
            '"""'
            + to_sync_text(ast.get_docstring(tree) or "").replace(", for ordinary code", "")
            + '\n\nGenerated by deploy/generate_sync_client.py; do not edit.\n"""',
            "",
            "from collections.abc import Iterator",
            "from contextlib import AbstractContextManager",
            *imports,
            f"from prism_client.aio.{module} import {', '.join(names)}",
            "from prism_client.sync.event_loop import (",
            "    enter, in_calling_thread, iterate, run, wrap_each",
            ")",
            *twins,
            "",
            "",
            code,
            "",
        ]
    )


def _classes_of(module: str) -> list[str]:
    tree = ast.parse((SOURCE / f"{module}.py").read_text())
    return [
        each.name for each in tree.body if isinstance(each, ast.ClassDef) and "Async" in each.name
    ]


def format_code(code: str, path: Path) -> str:
    """Return the code with the repository's style, and without imports that are not used."""
    for command in (["check", "--fix", "-q", "--exit-zero"], ["format", "-q"]):
        ruff = [str(Path(sys.executable).with_name("ruff")), *command]
        code = subprocess.run(
            [*ruff, "--stdin-filename", str(path), "-"],
            input=code,
            capture_output=True,
            text=True,
            check=True,
            cwd=ROOT,
        ).stdout
    return code


def main() -> int:
    """Write the modules; with --check, only compare them with what is there."""
    async_classes: set[str] = set()
    is_old = False
    for module in MODULES:
        path = TARGET / f"{module}.py"
        code = format_code(write_module(module, async_classes), path)
        if "--check" not in sys.argv:
            path.write_text(code)
        elif not path.exists() or path.read_text() != code:
            print(f"{path.relative_to(ROOT)} is out of date: make sync", file=sys.stderr)
            is_old = True
    return int(is_old)


if __name__ == "__main__":
    sys.exit(main())
