"""Turns the network policy of a task into rules of its sandboxes."""

import re
from typing import Final

from harbor.models.task.config import NetworkMode, NetworkPolicy

from prism_client import SandboxOptions
from prism_client.compose.model import Service
from prism_client.integrations.task_images import INTERNET

MAIN: Final = "main"
#: An IP address or a range, as opposed to a name.
_ADDRESS: Final = re.compile(r"[0-9./]+|[0-9a-f.:/]*:[0-9a-f.:/]*")


def network_options(policy: NetworkPolicy) -> SandboxOptions:
    """Return the options of a sandbox with the network that a task asks for."""
    if policy.network_mode == NetworkMode.PUBLIC:
        return INTERNET.copy()
    addresses = [host for host in policy.allowed_hosts if _ADDRESS.fullmatch(host)]
    names = [host for host in policy.allowed_hosts if host not in addresses]
    return SandboxOptions(allow=addresses, allow_dns=names)


def follows_policy(service: Service) -> bool:
    """Return whether a service may reach what the policy of the current phase allows.

    The other services have no external access, or have rules of their own in `x-prism`. The agent
    works in `main`, so a compose file cannot give that service more than the policy does.
    """
    has_rules = service.name != MAIN and bool(service.options.keys() & INTERNET.keys())
    return not service.is_internal and not has_rules
