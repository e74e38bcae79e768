"""Who may call the services of an agent."""

from unittest.mock import Mock

from prism_agent.api.services import add_services
from prism_common.rpc.tls import PeerRole


def test_each_service_needs_the_certificate_of_a_control_node() -> None:
    server = Mock()
    add_services(server, Mock(), Mock(), Mock(), Mock(), Mock(), Mock())
    assert {call.args[2:] for call in server.add.call_args_list} == {(PeerRole.CONTROL,)}
