"""Who hears of a change of the replicated state."""

from unittest import mock

from prism_control.driver.replica import Replica
from prism_control.state.commands import Proposal, encode
from prism_control.state.tokens import PutToken, TokenRow


def test_a_new_token_wakes_those_who_wait_for_a_change():
    replica = Replica()
    token = TokenRow("tk-1", "ann", 4, "", b"ann's secret")
    with mock.patch.object(replica.changed, "notify") as notify:
        replica.apply(1, encode(Proposal(5, (PutToken(token),))))
    assert replica.machine.tokens.rows
    notify.assert_called_once()
