"""Crash the node of a sandbox, and go on. This kills all other sandboxes of that node too.

Prints:
    42
"""

# ruff: noqa: S607
import subprocess

from prism_client import Sandbox

with Sandbox.create(on_node_loss="restore") as sandbox:
    sandbox.exec("echo 'print(6 * 7)' > main.py")
    subprocess.check_output(["prismctl", "node", "crash", sandbox.info().node, "--yes"])
    print(sandbox.exec("python3 main.py").stdout.strip())  # 42, from another node
