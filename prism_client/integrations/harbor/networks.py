"""Turns the network policy of a task into rules of its sandboxes."""

import re
from collections.abc import Sequence
from typing import Final
from urllib.parse import urlsplit

from harbor.models.task.config import NetworkMode, NetworkPolicy

from prism_client import SandboxOptions
from prism_client.compose.model import Service
from prism_client.integrations.task_images import INTERNET
from prism_client.spec_texts import split_rules

MAIN: Final = "main"
#: An IP address or a range, as opposed to a name.
_ADDRESS: Final = re.compile(r"[0-9./]+|[0-9a-f.:/]*:[0-9a-f.:/]*")


def network_options(policy: NetworkPolicy, model: str, added: Sequence[str]) -> SandboxOptions:
    """Return the options of a sandbox with the network that a task asks for.

    Args:
        policy: That of the trial's current phase.
        model: The URL of the job's model, or empty. Harbor adds its host to the policy. Such a rule
            would open all its ports, and then no agent could resume.
        added: The job's own rules.
    """
    model_host = urlsplit(model).hostname
    hosts = [host for host in policy.allowed_hosts if host != model_host]
    addresses = [host for host in hosts if _ADDRESS.fullmatch(host)]
    names = [host for host in hosts if host not in addresses]
    if policy.network_mode == NetworkMode.PUBLIC:
        addresses = [*INTERNET["allow"]]
        names = [*INTERNET["allow_dns"]]
    added_addresses, added_names = split_rules(added)
    return SandboxOptions(allow=addresses + added_addresses, allow_dns=names + added_names)


def follows_policy(service: Service) -> bool:
    """Return whether a service may reach what the policy of the current phase allows.

    The other services have no external access, or have rules of their own in `x-prism`. The agent
    works in `main`, so a compose file cannot give that service more than the policy does.
    """
    has_rules = service.name != MAIN and bool(service.options.keys() & INTERNET.keys())
    return not service.is_internal and not has_rules
