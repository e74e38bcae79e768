"""Starts `prismctl docker`."""

import subprocess
import sys

from tests.rigs.cluster import Cluster
from tests.rigs.programs import environment


def start_engine(cluster: Cluster, *arguments: str, **variables: str) -> "subprocess.Popen[str]":
    """Start `prismctl docker` with these arguments, and with further environment variables."""
    command = [sys.executable, "-m", "prism_cli", f"--api={cluster.nodes[0].api}", "docker"]
    return subprocess.Popen(
        [*command, *arguments], env=environment() | variables, stdout=subprocess.PIPE, text=True
    )
