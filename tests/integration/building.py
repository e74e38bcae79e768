"""Builds an image from the text of a Dockerfile."""

from pathlib import Path
from typing import Any

from prism_client import AsyncPrism


async def run_build(
    prism: AsyncPrism, directory: Path, dockerfile: str, **options: Any
) -> list[str]:
    """Build the image `built:1`, and return the lines that its commands have printed."""
    (directory / "Dockerfile").write_text(dockerfile)
    output: list[str] = []
    await prism.build(directory, "built:1", on_output=output.append, **options)
    lines = "".join(output).splitlines()
    return [line for line in lines if not line.startswith(("FROM", "[", "Storing", "Built"))]
