"""Which services of a control node need the certificate of a daemon."""

from unittest.mock import Mock

from prism_contract.rpc.tls import PeerRole
from prism_control.api.access import rules
from prism_control.node.services import add_services
from tests.rigs.leader import Leader


def test_calls_without_a_token_need_the_certificate_of_an_agent() -> None:
    server = Mock(audit=None)
    add_services(server, Leader().api, *(Mock() for _ in range(10)))
    roles = {call.args[0].__name__: call.args[2:] for call in server.add.call_args_list}
    for path in rules.AGENTS:
        service = path.split("/")[1].rpartition(".")[2]
        assert roles[f"add_{service}Servicer_to_server"] == (PeerRole.AGENT,), path
    assert roles["add_RegionTransferServiceServicer_to_server"] == (PeerRole.REGION,)
