"""A sandbox whose new network rules this agent cannot parse loses its access, and no other does."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.network import egress
from prism_agent.network.egress import NetworkManager
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record

ALLOWED = "93.184.216.34"
#: A value that only a newer control plane can send.
UNKNOWN_PROTOCOL = 99


def spec_with(protocol: int = 0) -> sandbox_pb2.SandboxSpec:
    rule = {"cidr": f"{ALLOWED}/32", "protocol": protocol}
    network = {"mode": sandbox_pb2.NETWORK_MODE_EGRESS, "allow": [rule]}
    return sandbox_pb2.SandboxSpec(network=network)


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Stands in for network namespaces, firewalls and relays."""
    kernel = Mock()
    kernel.configure.return_value = []
    monkeypatch.setattr(egress.namespace, "create", Path.touch)
    monkeypatch.setattr(egress.namespace, "configure", kernel.configure)
    monkeypatch.setattr(egress.relay_process, "start", kernel.start_relay)
    monkeypatch.setattr(egress.relay_process, "end", kernel.end_relay)
    monkeypatch.setattr(egress.tools, "can_rewrite_packets", Mock(return_value=True))
    monkeypatch.setattr(egress, "enter_network_namespace", Mock())
    return kernel


@pytest.fixture
def networks(tmp_path: Path) -> Iterator[NetworkManager]:
    with closing(Journal(tmp_path)) as journal:
        networks = NetworkManager(journal, Mock(add=AsyncMock()))
        networks.status.ready = True
        yield networks


async def test_invalid_rules_close_the_network_until_valid_ones_arrive(
    networks: NetworkManager, kernel: Mock
) -> None:
    record = Record.unassigned("sb-1", "", "vm")
    await networks.create(record, spec_with())
    assert ALLOWED in kernel.configure.call_args.args[0]
    for _ in range(2):  # the caller retries after an OSError
        with pytest.raises(OSError, match="upgrade prism-agent"):
            await networks.update(record, spec_with(UNKNOWN_PROTOCOL), "", None)
    assert ALLOWED not in kernel.configure.call_args.args[0]
    kernel.end_relay.assert_called_once()  # it has the open connections
    await networks.update(record, spec_with(), "", None)
    assert ALLOWED in kernel.configure.call_args.args[0]


async def test_an_invalid_spec_ends_the_relay_of_an_earlier_agent(
    networks: NetworkManager, kernel: Mock
) -> None:
    record = Record.unassigned("sb-1", "", "vm")
    record.device = egress.namespace.DEVICE
    spec = spec_with()
    spec.model = "unknown://model"
    await networks.adopt(record, spec, "", None)
    with pytest.raises(OSError, match="its network is closed"):
        await networks.update(record, spec, "", None)
    kernel.end_relay.assert_called_once()


async def test_a_restart_with_invalid_rules_keeps_the_private_network(
    networks: NetworkManager, kernel: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def mount(path: Path, _process: object) -> None:
        path.parent.mkdir(exist_ok=True)
        path.touch()

    monkeypatch.setattr(egress.namespace, "mount_existing", mount)
    monkeypatch.setattr(networks, "private_networks", Mock())
    record = Record.unassigned("sb-1", "", "vm")
    record.device = egress.namespace.DEVICE
    invalid = spec_with(UNKNOWN_PROTOCOL)
    valid = spec_with()
    invalid.network.private.name = valid.network.private.name = "team"
    await networks.adopt(record, invalid, "", Mock())
    with pytest.raises(OSError, match="upgrade prism-agent"):
        await networks.update(record, invalid, "", Mock())
    assert ALLOWED not in kernel.configure.call_args.args[0]
    await networks.update(record, valid, "", Mock())
    assert ALLOWED in kernel.configure.call_args.args[0]
    assert str(egress.PEER_ADDRESSES) in kernel.configure.call_args.args[0]
    networks.private_networks.restore.assert_called_once()
