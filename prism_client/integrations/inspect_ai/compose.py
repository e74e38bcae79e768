"""Reads the configuration of a sandbox: the name of an image, or a compose file."""

import hashlib
import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from inspect_ai._util.error import PrerequisiteError
from inspect_ai.util import ComposeConfig, is_dockerfile

from prism_client.compose.model import Build, ComposeError, Project, Service
from prism_client.compose.reader import parse_project, read_project
from prism_client.integrations.task_images import ensure_image, with_built_images
from prism_client.options.table import BUILD_OPTIONS

logger = logging.getLogger(__name__)

_METADATA: Final = "SAMPLE_METADATA_"


def uses_metadata(config: Any) -> bool:
    """Return whether a compose file has variables whose values depend on the sample."""
    if isinstance(config, ComposeConfig):
        return _METADATA in config.model_dump_json()
    # For a missing file, `read_services` has the better error.
    is_file = _is_compose_file(config) and Path(config).is_file()
    return is_file and _METADATA.encode() in Path(config).read_bytes()


def _is_compose_file(config: Any) -> bool:
    """Return whether a configuration is a YAML file. Inspect knows only the usual names."""
    return isinstance(config, str) and config.endswith((".yaml", ".yml"))


def read_services(config: Any, metadata: Mapping[str, Any]) -> Project:
    """Return the sandboxes that a configuration describes.

    Args:
        config: None, the name of an image, the path of a compose file or of a Dockerfile, or a
            `ComposeConfig`.
        metadata: The sample's metadata, for variables such as ${SAMPLE_METADATA_IMAGE}.

    Raises:
        PrerequisiteError: The configuration is invalid, or uses a feature that Prism does not
            support.
    """
    if config is None:
        return _single_service_project("host")
    if is_dockerfile(config):
        file = Path(config)
        return _single_service_project("", Build(file.parent, file))
    variables = dict(os.environ)
    for name, value in metadata.items():
        variables[_METADATA + name.replace(" ", "_").upper()] = str(value)
    try:
        if isinstance(config, ComposeConfig):
            text = config.model_dump_json(by_alias=True, exclude_unset=True)
            project = parse_project([text], Path.cwd(), variables)
        elif not isinstance(config, str):
            kind = type(config).__name__
            raise PrerequisiteError(f"prism: {kind} is not a valid sandbox configuration")
        elif _is_compose_file(config):
            project = read_project(config, variables=variables)
        else:
            return _single_service_project(config)
    except ComposeError as error:
        raise PrerequisiteError(error.message) from error
    for warning in project.warnings:
        logger.warning("%s", warning)
    default_service(project)
    return project


async def build_images(project: Project) -> Project:
    """Return a project in which all images exist. This program builds each of them once.

    Raises:
        PrismError: A build failed.
    """
    images: dict[str, str] = {}
    for service in project.services:
        if (build := service.build) is not None:
            arguments = sorted(build.args.items())
            source = (build.directory.resolve(), build.dockerfile, build.target)
            inputs = repr((*source, arguments, service.options.get("downloads")))
            digest = hashlib.sha256(inputs.encode()).hexdigest()[:24]
            image = f"localhost/inspect/{digest}:latest"
            options: Any = {
                name: service.options[name] for name in BUILD_OPTIONS if name in service.options
            }
            await ensure_image(
                image,
                build.directory,
                {"dockerfile": build.dockerfile or "", "target": build.target, "args": build.args},
                options,
                use_earlier=False,
            )
            images[service.name] = image
    return with_built_images(project, images)


def _single_service_project(image: str, build: Build | None = None) -> Project:
    """Return a project with one sandbox. As with Docker, the ENTRYPOINT gets an idle command."""
    command = [] if image == "host" else ["tail", "-f", "/dev/null"]
    return Project("inspect", (Service("default", image, build, command=command),))


def default_service(project: Project) -> str:
    """Return the name of the service that a sample uses if it names none.

    Raises:
        PrerequisiteError: There are several services, and none is the default.
    """
    services = project.services
    candidates = [each.name for each in services if each.is_default]
    if not candidates:
        candidates = [
            each.name for each in services if len(services) == 1 or each.name == "default"
        ]
    if len(candidates) != 1:
        raise PrerequisiteError("name one service `default`, or give one the key `x-default: true`")
    return candidates[0]
