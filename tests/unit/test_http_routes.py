"""Each RPC for clients is also in the REST API."""

import re

from prism_client.aio.links import Stubs
from prism_control.api.access.rules import AGENTS, PUBLIC, ROLES
from prism_gateway.rest.routes import SERVICES, read_routes


class _Channel:
    def __getattr__(self, name: str) -> object:
        return lambda *args, **options: None


def test_each_call_for_clients_has_a_route() -> None:
    """If this fails, give the new RPC a `google.api.http` option, as the others have."""
    routes = {
        f"/{route.rpc.containing_service.full_name}/{route.rpc.name}" for route in read_routes()
    }
    of_daemons = re.compile(
        "^/grpc|(RegionExchange|RegionTransfer|Grant)Service|JoinAgent|SetMachineTokens"
    )
    assert routes == {path for path in (*ROLES, *PUBLIC) if not of_daemons.search(path)} - AGENTS
    stubs = {name for name in dir(Stubs(_Channel())) if not name.startswith("_")}  # type: ignore[arg-type]
    assert stubs == {*SERVICES, "grants", "single_exec"}


def test_no_two_calls_have_the_same_route() -> None:
    routes = [(route.http_method, route.template) for route in read_routes()]
    assert len(routes) == len(set(routes))
