"""Docker's error messages for a command that cannot start. Clients match these messages."""

import json
import re
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import PrismError

#: The errno that each of these exit reasons usually stands for.
REASONS: Final = {"NOT_FOUND": "no such file or directory", "NOT_EXECUTABLE": "permission denied"}
EXEC_FAILED: Final = "OCI runtime exec failed: exec failed: unable to start container process"
_REPORT: Final = re.compile(
    rb"prism: (working directory )?(.+?): ([A-Z][\w /]+)( \([ -~]+\))?\r?\n"
)
_FILE_OF_RESOURCE: Final = {"user": "passwd", "group": "group"}


def is_report(start: pb.ExecStart, output: bytes) -> bool:
    """Return whether output is the line in which a sandbox says why this command cannot start."""
    match = _REPORT.fullmatch(output)
    return bool(match and match[2] == (start.cwd if match[1] else start.argv[0]).encode())


def explain_exit(start: pb.ExecStart, reason: str, report: bytes) -> str:
    """Return why a command has ended with one of `REASONS`; `report` is its output."""
    match = _REPORT.fullmatch(report)
    program = start.argv[0]
    why = match[3].decode().lower() if match else REASONS[reason]
    if match and match[1]:
        return f'chdir to cwd ("{start.cwd}") set in config.json failed: {why}'
    if match and match[4]:  # the file exists
        why += match[4].decode()
    elif reason == "NOT_FOUND":
        why = f"stat {program}: {why}" if "/" in program else "executable file not found in $PATH"
    return f"exec: {json.dumps(program, ensure_ascii=False)}: {why}"


def explain_error(error: PrismError | OSError) -> str:
    """Return why the cluster has not started a command."""
    about = error.metadata if isinstance(error, PrismError) else {}
    if file := _FILE_OF_RESOURCE.get(kind := about.get("resource", "")):
        return f"unable to find {kind} {about['name']}: no matching entries in {file} file"
    return str(error)
