"""A cluster whose sandboxes can reach the test, and nothing else.

The agent of verifiers runs in the sandbox, and calls the model through a server of `vf-eval`. So
these tests move into a network namespace with one private address, and start their own cluster.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from unittest import mock

import pytest
from e2b_gateway import import_image, run_gateway
from verifiers.v1.harnesses.utils.launch import CHAT_PROGRAM_SOURCE

from tests import needs
from tests.rigs import image_builder
from tests.rigs.prismctl_up import LocalDaemons


def write_image(path: Path) -> None:
    """Write an image with what verifiers would download in each sandbox: uv, and some packages."""
    needed = json.loads(re.search(r"^# dependencies = (.*)$", CHAT_PROGRAM_SOURCE, re.M)[1])
    # The image has the same release of Debian as this machine.
    python = subprocess.check_output(("/usr/bin/python3", "-V"), text=True).split()[1]
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder, "root.tar")
        wheels = Path(folder, "wheels")
        image_builder.install_debian(root, ["python3", "ca-certificates"])
        download = (sys.executable, "-m", "pip", "download", "-q", "--only-binary=:all:")
        subprocess.run((*download, "--python-version", python, "-d", wheels, *needed), check=True)
        files = [
            image_builder.file(f"wheels/{each.name}", each.read_bytes())
            for each in wheels.iterdir()
        ]
        files.append(image_builder.file("usr/bin/uv", Path(shutil.which("uv")).read_bytes(), 0o755))
        files += [image_builder.directory("wheels"), image_builder.directory("no-index")]
        variables = {"UV_FIND_LINKS": "/wheels", "UV_DEFAULT_INDEX": "file:///no-index"}
        image_builder.ImageLayout(path).add_image(
            [root.read_bytes(), image_builder.layer(files)],
            environment={**image_builder.DEBIAN_PATH, **variables},
        )


@pytest.fixture(scope="session")
def layout() -> Path:
    """The OCI layout of the image. It is made first, because this needs the package mirrors."""
    needs.root.check()
    return image_builder.cached(f"verifiers-{version('verifiers')}", write_image)


@pytest.fixture(scope="session")
def address(layout: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address at which sandboxes reach the test. The cluster and a gateway run."""
    del layout
    os.unshare(os.CLONE_NEWNET)
    for command in ("link set lo up", "address add 10.0.0.1/32 dev lo"):
        subprocess.run(("ip", *command.split()), check=True)
    with (
        LocalDaemons(tmp_path_factory.mktemp("cluster") / "run", PRISM_EGRESS="1") as daemons,
        mock.patch.dict(os.environ, PRISM_API=daemons.api.partition(",")[0]),
        run_gateway("--e2b-internet", "--e2b-history=1h"),
    ):
        yield "10.0.0.1"


@pytest.fixture(scope="session")
def image(layout: Path, address: str) -> str:
    """The name of the image in the cluster."""
    del address
    return import_image(layout, "verifiers-test:1")
