"""Which configurations a sample can have. tests/client/test_compose.py tests the compose files."""

from pathlib import Path

import pytest
from inspect_ai._util.error import PrerequisiteError
from inspect_ai.util import ComposeConfig

from prism_client.compose.model import Project
from prism_client.integrations.inspect_ai.compose import default_service, read_services


def read(tmp_path: Path, text: str) -> Project:
    (tmp_path / "compose.yaml").write_text(text)
    return read_services(str(tmp_path / "compose.yaml"), {})


def test_what_cannot_work_is_refused(tmp_path: Path) -> None:
    with pytest.raises(PrerequisiteError) as caught:
        read(tmp_path, "services: {default: {image: host, network_mode: other}}")
    assert "services.default.network_mode: not supported" in str(caught.value.message)


def test_one_of_several_services_must_be_the_default(tmp_path: Path) -> None:
    two = "services: {{web: {{image: host}}, {}: {{image: host}}}}"
    with pytest.raises(PrerequisiteError):
        read(tmp_path, two.format("db"))
    assert default_service(read(tmp_path, two.format("default"))) == "default"
    marked = "services: {web: {image: host, x-default: true}, default: {image: host}}"
    assert default_service(read(tmp_path, marked)) == "web"


def test_other_configurations() -> None:
    for config, image in ((None, "host"), ("python:3.12-slim", "python:3.12-slim")):
        [service] = read_services(config, {}).services
        assert service.name == "default"
        assert service.image == image
    text = {"services": {"a": {"image": "host", "x-default": True, "mem_limit": "1g"}}}
    [service] = read_services(ComposeConfig.model_validate(text), {}).services
    assert service.name == "a"
    assert service.is_default
    assert service.options["memory"] == 2**30
