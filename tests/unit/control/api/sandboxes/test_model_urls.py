"""Which URLs the option `model` accepts."""

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import InvalidArgumentError
from prism_contract.model_urls import ModelUrl, parse_model_url
from prism_control.api.sandboxes.specs import parse_create


def test_a_url_has_a_default_port_and_may_have_a_path() -> None:
    assert parse_model_url("https://API.example.com/v1") == ModelUrl("api.example.com", 443, True)


@pytest.mark.parametrize(
    "spec",
    [
        *(
            pb.SandboxSpec(model=it)
            for it in (
                "a.example.com",
                "ftp://a.b",
                "http://a.b:0",
                "http://a.b:65536",
                "http://user:key@a.b",
                "http://a.b/?key=1",
                "http://*.b",
                "http://a.b\n",
                "http://localhost:8000",
                "http://127.0.0.1:8000",
                "http://10.5",
                "http://[fd00::1]",
                "https://10.0.0.5",
            )
        ),
        pb.SandboxSpec(model="http://a.b", downloads="replay:a"),
        pb.SandboxSpec(
            model="http://10.0.0.5",
            network=pb.Network(
                mode=pb.NETWORK_MODE_EGRESS, allow=[pb.EgressRule(cidr="10.0.0.1")] * 32
            ),
        ),
    ],
)
def test_a_model_that_cannot_work_is_refused(spec: pb.SandboxSpec) -> None:
    with pytest.raises(InvalidArgumentError, match=r"spec\.(model|network)"):
        parse_create(pb.CreateSandboxRequest(spec=spec))
