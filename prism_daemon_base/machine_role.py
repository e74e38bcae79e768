"""How the agent passes the firewall that keeps sandboxes from a cloud's metadata service."""

from typing import Final

#: The SO_MARK of the sockets that ask for the machine's role. A process needs CAP_NET_ADMIN or
#: CAP_NET_RAW on the node to set a mark. The value avoids the bits that Kubernetes' networks use.
ROLE_MARK: Final = 0x35
