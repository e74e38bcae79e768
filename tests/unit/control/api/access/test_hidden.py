"""The values of environment variables are hidden wherever an answer has them."""

import json
from collections.abc import Iterator

from google.protobuf.descriptor import Descriptor
from prism.image.v1 import image_pb2

from prism_control.api.access import hidden
from prism_control.api.access.rules import ROLES
from prism_daemon.caller import Role


def _fields(kind: Descriptor) -> Iterator[str]:
    for field in kind.fields:
        yield field.full_name
        if field.message_type is not None:
            yield from _fields(field.message_type)


def test_every_field_with_variables_is_known() -> None:
    answers = [hidden._ANSWERS[method] for method, role in ROLES.items() if role is Role.VIEWER]
    names = {name for kind in answers for name in _fields(kind)}
    suspicious = {name for name in names if "env" in name.rpartition(".")[2] or "config" in name}
    assert {name for name in suspicious if ".ImageConfig." not in name} == {
        "prism.sandbox.v1.SandboxSpec.env",
        "prism.sandbox.v1.SecretUse.env",  # the name of a variable
        "prism.image.v1.Image.config",
        "prism.image.v1.Image.config_json",
    }
    assert "prism.image.v1.ImageConfig.env" in suspicious


def test_configuration_of_an_image_has_no_values_of_variables_and_build_arguments() -> None:
    settings = {"Env": ["PATH=/bin", "KEY=secret"], "Cmd": ["sh"], "Labels": {"a": "b"}}
    config = {
        "os": "linux",
        "config": {**settings, "OnBuild": ["ENV KEY=secret"]},
        "container_config": settings,
        "history": [{"created_by": "RUN |1 TOKEN=secret make"}],
    }
    image = image_pb2.Image(digest="sha256:1", config_json=json.dumps(config))
    image.config.env["KEY"] = "secret"
    remove = hidden.value_remover("/prism.image.v1.ImageService/GetImage")
    assert remove is not None
    shown = image_pb2.Image.FromString(remove(image.SerializeToString()))
    assert dict(shown.config.env) == {"KEY": "***"}
    assert json.loads(shown.config_json) == {
        "os": "linux",
        "config": {**settings, "Env": ["PATH=***", "KEY=***"]},
    }
