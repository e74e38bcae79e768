"""Installs the agents where sandboxes with the image `host` see them."""

import shutil
import sys
import tarfile
from pathlib import Path
from typing import Final

from tests.downloads.coding_agents import packages
from tests.rigs.programs import run_program

#: As in tests/downloads/install.sh.
DIRECTORY: Final = Path("/usr/local/lib/prism-test-programs/agents")
_MINI: Final = f"""#!/bin/sh
export PYTHONPATH={DIRECTORY}/mini LITELLM_LOCAL_MODEL_COST_MAP=True
exec /usr/bin/python3 {DIRECTORY}/mini/bin/mini-swe-agent "$@"
"""


def install() -> None:
    """Install Codex, Claude Code and mini-swe-agent, unless they are there."""
    if not shutil.which("tmux"):
        raise SystemExit("Terminus-2 needs tmux: apt-get install tmux")
    programs = DIRECTORY / "bin"
    if (programs / "mini-swe-agent").exists():
        return
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    programs.mkdir(parents=True)
    for name, path in (("claude", packages.claude_program()), ("codex", packages.codex_program())):
        with tarfile.open(path) as archive:
            archive.extractall(DIRECTORY / name)  # the tests run these packages anyway
        (programs / name).symlink_to(next((DIRECTORY / name).glob(f"package/**/{name}")))
    pip = (sys.executable, "-m", "pip", "--python=/usr/bin/python3", "install", "--quiet")
    run_program(*pip, f"--target={DIRECTORY}/mini", "mini-swe-agent==2.4.6", timeout_s=900)
    (programs / "mini-swe-agent").write_text(_MINI)
    (programs / "mini-swe-agent").chmod(0o755)
