"""Which URLs the option `model` accepts."""

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import InvalidArgumentError
from prism_contract.model_urls import ModelUrl, parse_model_url
from prism_control.api.sandboxes import requests
from prism_control.api.sandboxes.specs import parse_create
from prism_control.state.projects import NO_QUOTA, CreateProject, UpdateProject
from tests.rigs.state_builders import Driver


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


def test_a_model_is_refused_if_the_project_replays_by_default(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "current_project", lambda: "p")
    monkeypatch.setattr(requests, "image_owner", lambda _: "")
    monkeypatch.setattr(requests, "versions_of", lambda *_: ["a version"])
    driver = Driver()
    driver.run(
        CreateProject("r", "p", NO_QUOTA, 1),
        UpdateProject("p", NO_QUOTA, 1, downloads="replay:a"),
    )
    spec = pb.SandboxSpec(model="http://a.b", network=pb.Network(mode=pb.NETWORK_MODE_EGRESS))
    with pytest.raises(InvalidArgumentError, match=r"spec\.model: .*project"):
        requests.create_command(pb.CreateSandboxRequest(spec=spec), driver.machine)
    spec.downloads = "direct"
    requests.create_command(pb.CreateSandboxRequest(spec=spec), driver.machine)
