"""Reads the policies of a service: restarts, logs, pulls, and the platform."""

import re
from collections.abc import Mapping
from typing import Any, Final

from prism_client.compose.model import ComposeError
from prism_client.compose.values import check_keys, expect_mapping, to_count, to_text
from prism_client.containers.commands import RESTART_POLICIES, RestartPolicy

#: Other names for restart policies.
_POLICIES: Final = {"": "no", "none": "no", "false": "no", "any": "always"}
#: Other names for architectures, which Docker accepts too.
_ARCHITECTURES: Final = {"x86_64": "amd64", "x86-64": "amd64", "aarch64": "arm64"}


def read_restart(values: Mapping[str, Any], where: str) -> RestartPolicy:
    """Return when the command starts again. As in Docker, `deploy` overrides `restart`."""
    if given := (values.get("deploy") or {}).get("restart_policy"):
        where += "deploy.restart_policy"
        policy = expect_mapping(given, where)
        # Docker Compose also ignores `delay` and `window`, which are for Docker Swarm.
        check_keys(policy, {"condition", "max_attempts", "delay", "window"}, f"{where}.")
        name = to_text(policy.get("condition"))
        count = policy.get("max_attempts")
    else:
        where += "restart"
        name, _, count = to_text(values.get("restart")).partition(":")
    name = _POLICIES.get(name, name)
    if name not in RESTART_POLICIES:
        raise ComposeError(f"{where}: {name} is not a policy such as always or on-failure:3")
    return RestartPolicy(name, to_count(count or 0, where) if name == "on-failure" else 0)


def read_logging(values: Mapping[str, Any], where: str) -> bool:
    """Return whether the logs have the output. The options of local logs are only hints."""
    settings = expect_mapping(values.get("logging") or {}, f"{where}logging")
    check_keys(settings, {"driver", "options"}, f"{where}logging.")
    driver = to_text(settings.get("driver"))
    if driver not in ("", "json-file", "local", "none"):
        raise ComposeError(f"{where}logging.driver: not supported: use `prismctl logs`")
    return driver != "none"


def read_pull_policy(values: Mapping[str, Any], where: str) -> bool:
    """Return whether a missing image may be pulled."""
    policy = to_text(values.get("pull_policy"))
    if policy not in ("", "missing", "if_not_present", "build", "never"):
        hint = "update the image with `prismctl image pull`"
        raise ComposeError(f"{where}pull_policy: {policy} is not supported: {hint}")
    return policy != "never"


def read_architecture(values: Mapping[str, Any], where: str) -> str:
    """Return the architecture in `platform`; empty if there is none."""
    platform = to_text(values.get("platform")).lower()
    if (match := re.fullmatch(r"(?:linux(?:/|$))?([\w-]*)(?:/v[0-9]+)?", platform)) is None:
        raise ComposeError(f"{where}platform: {platform} is not a platform such as linux/amd64")
    return _ARCHITECTURES.get(match[1], match[1])
