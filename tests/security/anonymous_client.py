"""Calls all that a machine serves, without a token. Prints which calls were not refused."""

import asyncio
import json
import socket
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import grpc

from prism_contract.rpc import tls, trust
from prism_contract.rpc.tls import PeerRole
from prism_control.calls.agent_calls import method_kind
from tests.rigs.tokens import Method, call, methods

_PORTS = {8008: PeerRole.CONTROL, 4200: PeerRole.CONTROL, 7117: PeerRole.AGENT}
_REFUSED = ("UNAUTHENTICATED", "PERMISSION_DENIED", "USE_CONTROL_PLANE")
#: They serve people who have no token yet, if the cluster has an identity provider.
_LOGIN = ("/StartLogin", "/FinishLogin")
#: What control nodes send. An attacker can send it too.
_FORWARDED = (("prism-origin", "ipv4:127.0.0.1:1"), ("prism-forwarded", "1"))


def _all_methods() -> Iterator[Method]:
    protos = Path(__file__).parents[2] / "proto"
    for file in sorted(protos.glob("prism/**/*_pb2.py")):
        module = import_module(".".join(file.relative_to(protos).with_suffix("").parts))
        for service in module.DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                path = f"/{service.full_name}/{method.name}"
                yield Method(path, method_kind(path))


def allowed_calls(address: str, role: PeerRole) -> list[str]:
    authority = asyncio.run(trust.fetch_certificates(address)).authority
    options = (tls.target_name_option(role), ("grpc.enable_http_proxy", 0))
    with grpc.secure_channel(address, grpc.ssl_channel_credentials(authority), options) as channel:
        # A node describes its methods only to peers with a certificate or a grant (docs/adr/0257).
        found = list(_all_methods() if role is PeerRole.AGENT else methods(channel))
        assert found
        errors = {each.path: call(channel, each, _FORWARDED) for each in found}
    return [
        path
        for path, error in errors.items()
        if error is None or not (error.reason in _REFUSED or path.endswith(_LOGIN))
    ]


def is_open(host: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


if __name__ == "__main__":
    _host = sys.argv[1]
    _result = {port: allowed_calls(f"{_host}:{port}", role) for port, role in _PORTS.items()}
    print(json.dumps({**_result, "metrics": is_open(_host, 9420) or is_open(_host, 9421)}))
