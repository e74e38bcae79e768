"""Runs commands in a shell session and in one long-lived shell, with the shells of this machine."""

import os
import shlex
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.runtime.guest import User
from prism_agent.sandboxes.execs.context import ExecContext
from prism_agent.sandboxes.execs.session import in_session

#: Images have many versions of bash. PRISM_TEST_BASH names a directory with another one.
PATH = ":".join(filter(None, (os.environ.get("PRISM_TEST_BASH"), "/usr/bin:/bin")))
ENVIRONMENT = {"PATH": PATH, "HOME": "/", "LANG": "C.UTF-8", "OLD": "old"}


@dataclass
class Session:
    """Has only its file, like a session that is forked after each command."""

    home: Path
    shell: str = "bash"
    env: dict[str, str] = field(default_factory=ENVIRONMENT.copy)
    secrets: list[pb.SecretUse] = field(default_factory=list)

    def start(
        self, text: str, output: int | IO[str] = subprocess.PIPE, **fields: Any
    ) -> "subprocess.Popen[str]":
        start = pb.ExecStart(session="main", command=text, **fields)
        context = ExecContext(User(0, 0), "/", self.env, {})
        start = in_session(start, context, self.secrets, None, str(self.home))
        return subprocess.Popen(
            [*self.shell.split(), "-c", start.argv[-1]],
            env=self.env | dict(start.env),
            cwd=self.home / start.cwd,
            encoding="utf-8",
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=subprocess.STDOUT,
        )

    def __call__(self, text: str, **fields: Any) -> str:
        """Return the output of a command, and then its exit status."""
        # Background jobs would keep a pipe open.
        with tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace") as output:
            process = self.start(text, output, **fields)
            process.communicate()
            output.seek(0)
            return f"{output.read()}[{process.returncode}]"

    def saved(self) -> str:
        return (self.home / "0/main").read_text("utf-8")


def run_in_one_shell(home: Path, commands: Sequence[str], shell: str = "bash") -> list[str]:
    """Return what a `Session` should return for each command. No command may end the shell."""
    script = '_status() { command echo "[$1]@@"; return "$1"; }\n'
    script += "".join(f'{each}\n_status "$?" && :\n' for each in commands)
    output = subprocess.run(
        shlex.split("bash -O expand_aliases" if shell == "bash" else shell),
        input=script,
        env=ENVIRONMENT,
        cwd=home,
        encoding="utf-8",
        errors="replace",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ).stdout
    return output.split("@@\n")[:-1]
