"""Dockerfiles: their instructions and words, and what they change in the settings of an image."""

import contextlib
import json
from typing import Any

from prism_formats.dockerfile import config as settings
from prism_formats.dockerfile.parser import DockerfileError, parse
from prism_formats.dockerfile.words import expand, quote, split

#: A few variables in a short text can make a long one, but not an endless one.
_SIZE_MAX = 64 << 20


def run(data: bytes) -> None:
    text = data.decode("utf-8", "replace")
    config: dict[str, Any] = {"Env": ["A=1", "PATH=/bin"], "WorkingDir": "/srv"}
    budget = settings.Budget()
    with contextlib.suppress(DockerfileError):
        for instruction in parse(text):
            with contextlib.suppress(DockerfileError):
                settings.apply(config, [instruction], budget=budget)
            with contextlib.suppress(DockerfileError):
                for word in split(instruction.text, instruction.escape):
                    expand(word, {"A": text[:100]}, instruction.escape)
    assert config["WorkingDir"].startswith("/")
    assert len(json.dumps(config)) < _SIZE_MAX
    assert expand(quote(text), {}) == text
