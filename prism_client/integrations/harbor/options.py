"""The options that a job gives with `--ek`."""

import re
from collections.abc import Callable
from typing import Any, Final

from harbor.environments.options import EnvironmentOptions
from pydantic import Field, ValidationInfo, field_validator

from prism_client import PrismError
from prism_client.aio.copying import DOWNLOAD_LIMIT_BYTES
from prism_client.aio.options import history_option
from prism_client.spec_texts import parse_rules
from prism_contract.downloads import parse_downloads
from prism_contract.model_urls import parse_model_url

#: Each raises a PrismError for an invalid value of its option.
_CHECKS: Final[dict[str, Callable[[Any], object]]] = {
    "allow": parse_rules,
    "downloads": parse_downloads,
    "history": history_option,
    "model": parse_model_url,
}


class PrismOptions(EnvironmentOptions):
    """Options of `PrismEnvironment`, for example `--ek runtime=gvisor`."""

    runtime: str = Field(default="", description="The runtime: namespaces, gvisor or vm.")
    node_selector: dict[str, str] = Field(
        default_factory=dict, description="Labels that the sandbox's node must have."
    )
    priority: int = Field(
        default=0,
        description="Sandboxes with a higher priority are placed first, and stopped last if a node "
        "runs out of memory.",
    )
    downloads: str = Field(
        default="",
        description="Where the responses to HTTP requests of trials and builds come from: direct, "
        "cache, record:NAME or replay:NAME. Default: as the project says.",
    )
    history: float | str | None = Field(
        default=None,
        description="Record the steps of each trial, and keep them for this time, such as 7d; 0 "
        "records nothing. Default: PRISM_HISTORY, or as the project says.",
    )
    model: str = Field(
        default="",
        description="The URL of the model that an agent in the sandbox calls. `main` can reach it, "
        "each request becomes a step, and Codex and Claude Code go on after a lost node.",
    )
    allow: list[str] = Field(
        default_factory=list,
        description="Names and addresses that trials can reach besides those of their task, such "
        "as pypi.org:443,10.0.0.7:5432.",
    )
    build_cpu: float = Field(default=4, description="Limit of CPU time for builds, in cores.")
    build_memory: int | str = Field(default="8Gi", description="Limit of memory for builds.")
    copy_limit: int = Field(
        default=DOWNLOAD_LIMIT_BYTES,
        description="Limit in bytes for each copy of logs or artifacts to this machine.",
    )

    @field_validator("allow", mode="before")
    @classmethod
    def _split_allow(cls, rules: object) -> object:
        # A comma also separates the ports of one rule.
        return re.split(r",(?![\d-]+(?:[,/]|$))", rules) if isinstance(rules, str) else rules

    @field_validator(*_CHECKS)
    @classmethod
    def _check(cls, value: object, info: ValidationInfo) -> object:
        name = str(info.field_name)
        try:
            _CHECKS[name](value)
        except PrismError as error:
            raise ValueError(error.message.removeprefix(f"{name}: ")) from None
        return value
