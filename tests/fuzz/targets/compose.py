"""Compose files: each becomes a project, or is refused with a message."""

import contextlib
import tempfile
from pathlib import Path

from prism_client.compose.reader import parse_project
from prism_contract.errors import InvalidArgumentError


def run(data: bytes) -> None:
    """An input is a compose file. After a NUL, an env file follows."""
    text, _, variables = data.partition(b"\0")
    with tempfile.TemporaryDirectory() as directory, contextlib.suppress(InvalidArgumentError):
        Path(directory, ".env").write_bytes(variables)
        Path(directory, "base.yaml").write_bytes(b"services: {base: {image: a}}")
        project = parse_project([text.decode(errors="replace")], Path(directory), {"A": "1"})
        assert project.services
