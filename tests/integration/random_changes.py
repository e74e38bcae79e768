"""Runs `random_files.py` in sandboxes. PRISM_COPY_ROUNDS and PRISM_COPY_SEED vary the tests."""

import os
from pathlib import Path

from prism_client import AsyncSandbox
from tests.integration import random_files

ROUNDS = int(os.environ.get("PRISM_COPY_ROUNDS", "8"))
SEED = int(os.environ.get("PRISM_COPY_SEED", "1"))
PROGRAM = Path(random_files.__file__).read_text(encoding="utf-8")


async def python(sandbox: AsyncSandbox, program: str, *arguments: object) -> list[str]:
    done = await sandbox.exec(["python3", "-c", program, *map(str, arguments)], user="root")
    assert done.exit_code == 0, done.stderr
    return done.stdout.splitlines()
