"""Helpers for the tests in which sandboxes mount images."""

import shutil
from pathlib import Path

from prism_client import AsyncSandbox
from tests.rigs.cluster import Cluster
from tests.rigs.shared import Project

DATA = "127.0.0.1:9/data:1"


def import_layout(
    cluster: Cluster | Project, layout: Path, name: str = DATA, node: str = "one"
) -> None:
    packed = shutil.make_archive(str(layout), "tar", layout)
    cluster.run(f"image import {packed} {name} --node {node}")


async def output(sandbox: AsyncSandbox, command: str) -> str:
    return (await sandbox.exec(command, check=True)).stdout.strip()
