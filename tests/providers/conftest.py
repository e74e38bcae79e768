"""An image for the tests of providers, and their way to `tests.rigs` and `tests.needs`.

The root of the checkout is not in the search path: the tests must get only what the wheel has.
"""

import importlib.util
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

_TESTS = importlib.util.spec_from_file_location("tests", Path(__file__).parents[1] / "__init__.py")
sys.modules.setdefault("tests", importlib.util.module_from_spec(_TESTS))
pytest_plugins = ["tests.needs"]

# A shell that starts the tests in the background may ignore SIGINT, which processes inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)

IMAGE = "providers-test/debian:1"


@pytest.fixture(scope="module")
def debian() -> str:
    """Send an image to the cluster, as `docker save | prismctl image import -` does."""
    from tests.rigs import image_builder

    layout = image_builder.debian_image()
    with subprocess.Popen(["tar", "-C", layout, "-c", "."], stdout=subprocess.PIPE) as archive:
        command = ["prismctl", "image", "import", "-", "--name", IMAGE]
        subprocess.run(command, stdin=archive.stdout, check=True, timeout=200)
    return IMAGE


@pytest.fixture
def with_entrypoint(debian: str, tmp_path: Path) -> Callable[[str], str]:
    """Return a function that builds an image whose ENTRYPOINT is a script."""

    def build(script: str) -> str:
        (tmp_path / "start").write_text(script)
        (tmp_path / "Dockerfile").write_text(
            f'FROM {debian}\nCOPY start /\nENTRYPOINT ["sh", "/start"]\nCMD ["false"]\n'
        )
        image = "providers-test/entrypoint:1"
        subprocess.run(["prismctl", "image", "build", "-t", image, tmp_path], check=True)
        return image

    return build
