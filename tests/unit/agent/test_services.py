"""Who may call the services of an agent."""

from unittest.mock import Mock

from prism_agent.api.direct import DirectService
from prism_agent.api.services import add_services
from prism_contract.rpc.tls import PeerRole


def test_each_service_needs_the_certificate_of_a_control_node() -> None:
    server = Mock()
    add_services(server, DirectService(Mock(), Mock(), 0, None), *(Mock() for _ in range(12)))
    roles = {call.args[0].__name__: call.args[2:] for call in server.add.call_args_list}
    assert roles.pop("add_ChunkServiceServicer_to_server") == (PeerRole.CONTROL, PeerRole.AGENT)
    assert roles.pop("add_AnswerServiceServicer_to_server") == (PeerRole.AGENT,)
    assert roles.pop("add_SegmentServiceServicer_to_server") == (PeerRole.AGENT,)
    assert roles.pop("add_DirectServiceServicer_to_server") == ()  # it needs a grant
    assert set(roles.values()) == {(PeerRole.CONTROL,)}
