"""The values of environment variables are hidden wherever an answer has them."""

import json

from prism.image.v1 import image_pb2

from prism_control.api.access import hidden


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
