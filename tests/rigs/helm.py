"""Renders the Helm chart."""

import functools
from pathlib import Path
from typing import Any

import yaml

from tests import needs
from tests.rigs.programs import run_program

DEPLOY = Path(__file__).parents[2] / "deploy"
CHART = DEPLOY / "helm" / "prism"


@functools.cache
def run_helm(*arguments: str) -> str:
    needs.programs("helm").check()
    return run_program("helm", *arguments).stdout


def render(*options: str) -> list[dict[str, Any]]:
    """Return the objects of the chart with options for --set."""
    text = run_helm("template", "prism", str(CHART), *options)
    return [each for each in yaml.safe_load_all(text) if each]
