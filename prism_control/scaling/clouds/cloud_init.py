"""The settings of new machines, for cloud-init.

Sandboxes must not read the metadata of their machine, because the first key of the agent can be
there. Their connections come from sockets of the machine itself. So before each start of the agent,
a firewall rule blocks all new connections to the metadata service, including those of the cloud's
own programs on the machine. Only the agent's requests for the machine's role pass, by their mark.
DNS (port 53) stays open, because two clouds have their DNS server at these addresses. cloud-init
reads the metadata, and tells Azure that the machine is ready, before the agent starts.
"""

import json
from typing import Any, Final

from prism_daemon_base.machine_role import ROLE_MARK

_SETTINGS: Final = "/etc/prism/prism-agent.env"
_FIREWALL: Final = "/etc/prism/metadata.nft"
_UNIT_SETTINGS: Final = "/etc/systemd/system/prism-agent.service.d/cloud.conf"
#: The first two lines replace the table if it exists. 168.63.129.16 gives out settings on Azure.
#: Only the first packet of a connection is refused: Azure checks machines from this address.
_BLOCK_METADATA: Final = """\
table inet prism-metadata
delete table inet prism-metadata
table inet prism-metadata {
    chain new { tcp dport != 53 tcp flags & (syn | ack) == syn reject with tcp reset; }
    chain output {
        type filter hook output priority filter
        meta mark MARK accept
        ip daddr { 169.254.169.254, 168.63.129.16 } jump new
        ip6 daddr { fd00:ec2::254, fd20:ce::254 } jump new
    }
}
""".replace("MARK", str(ROLE_MARK))
_LOAD_FIREWALL: Final = f"[Service]\nExecStartPre=+/usr/sbin/nft -f {_FIREWALL}\n"
#: The address of the network device that leads to the metadata, which is the first one.
_ADDRESS: Final = "$(ip route get 169.254.169.254 | sed -n 's/.* src \\([0-9.]*\\).*/\\1/p')"

#: The zone that cloud-init has read from the metadata.
ZONE_OF_MACHINE: Final = "$(cloud-init query v1.availability_zone)"


def user_data(given: dict[str, Any], name: str, zone: str = "") -> str:
    """Return the settings of a new machine. cloud-init reads JSON as YAML.

    Args:
        given: The provider's input; see `scaling.provider`.
        name: Name of the machine.
        zone: Its zone, or `ZONE_OF_MACHINE`; empty if it has none. A shell expands this text, so it
            must be a checked name.
    """
    tls = given.get("tls", {}).get(name, {})
    settings = {
        "PRISM_NAME": name,
        "PRISM_CONTROL": ",".join(given["control"]),
        "PRISM_LISTEN": "0.0.0.0:7117",
        "PRISM_DIRECT_PORT": "7118",
        **{f"PRISM_TLS_{kind.upper()}": f"/etc/prism/tls/{kind}.pem" for kind in tls},
    }
    lines = "".join(f"{key}={value}\n" for key, value in settings.items())
    files: list[dict[str, object]] = [
        # Append to the settings of the image, because the last value of a variable wins.
        {"path": _SETTINGS, "content": f"\n{lines}", "append": True},
        {"path": _FIREWALL, "content": _BLOCK_METADATA},
        {"path": _UNIT_SETTINGS, "content": _LOAD_FIREWALL},
        *({"path": f"/etc/prism/tls/{kind}.pem", "content": text} for kind, text in tls.items()),
    ]
    content = {
        "write_files": [{**each, "permissions": "0600"} for each in files],
        "runcmd": [
            f'echo "PRISM_ADVERTISE={_ADDRESS}:7117" >>{_SETTINGS}',
            *([f'echo "PRISM_ZONE={zone}" >>{_SETTINGS}'] if zone else ()),
            "systemctl daemon-reload",
            "systemctl enable --now prism-agent",
        ],
    }
    return f"#cloud-config\n{json.dumps(content)}\n"
