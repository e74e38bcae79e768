"""What instructions change in the configuration of an image."""

from typing import Any
from unittest.mock import Mock

import pytest

from prism_client.aio.building.stage import StageBuilder
from prism_formats.dockerfile.config import apply
from prism_formats.dockerfile.parser import DockerfileError, parse


def changed(config: dict[str, Any], dockerfile: str) -> dict[str, Any]:
    apply(config, parse(dockerfile))
    return config


def test_each_instruction_has_its_setting() -> None:
    config = changed(
        {"Env": ["PATH=/bin"], "Labels": None, "WorkingDir": "/srv"},
        'ENV PATH=$PATH:/x B="a b"\nLABEL a=1 "b c"=2\nWORKDIR app\nWORKDIR ../$B\nUSER me:1\n'
        'EXPOSE 80 53/udp\nVOLUME /data\nVOLUME ["/more"]\nSTOPSIGNAL QUIT\n'
        'ONBUILD RUN x\nSHELL ["/bin/bash", "-ec"]\nCMD echo $B\n'
        "HEALTHCHECK --interval=1m30s --retries=2 CMD x",
    )
    assert config == {
        "Env": ["PATH=/bin:/x", "B=a b"],
        "Labels": {"a": "1", "b c": "2"},
        "WorkingDir": "/srv/a b",
        "User": "me:1",
        "ExposedPorts": {"80/tcp": {}, "53/udp": {}},
        "Volumes": {"/data": {}, "/more": {}},
        "StopSignal": "QUIT",
        "OnBuild": ["RUN x"],
        "Shell": ["/bin/bash", "-ec"],
        "Cmd": ["/bin/bash", "-ec", "echo $B"],
        "Healthcheck": {"Test": ["CMD-SHELL", "x"], "Interval": 90 * 10**9, "Retries": 2},
    }


def test_new_entrypoint_removes_the_command_of_the_image_below() -> None:
    assert changed({"Cmd": ["old"]}, 'ENTRYPOINT ["a"]') == {"Entrypoint": ["a"]}
    both = changed({"Cmd": ["old"]}, 'CMD ["b"]\nENTRYPOINT ["a"]')
    assert both == {"Entrypoint": ["a"], "Cmd": ["b"]}


@pytest.mark.parametrize(
    "dockerfile",
    [
        "RUN x",
        "USER",
        "EXPOSE x",
        "HEALTHCHECK --timeout=999999999h CMD a",
        "EXPOSE" + " 1-65535" * 9999,
        f"HEALTHCHECK --interval={'9' * 5000}h CMD a",
    ],
    ids=lambda text: text[:20],
)
def test_invalid_changes_are_refused(dockerfile: str) -> None:
    with pytest.raises(DockerfileError, match=r"line 1: "):
        changed({}, dockerfile)


def test_a_configuration_that_grows_too_much_is_refused() -> None:
    variables = " ".join(f"B{number}=$A" for number in range(5000))
    with pytest.raises(DockerfileError, match="more than 1 MiB"):
        changed({"Env": [f"A={'x' * 500}"]}, f"LABEL {variables}")


def test_the_ports_of_all_instructions_have_one_limit() -> None:
    with pytest.raises(DockerfileError, match=r"line 5: .* 131,070 ports"):
        changed({}, "EXPOSE 1-32767\n" * 5)


def test_each_stage_of_a_build_has_this_limit() -> None:
    image = {"config": {"ExposedPorts": {"80/tcp": {}}}}
    builder = StageBuilder(Mock(), image, {}, Mock(), 1, print)
    most, one = parse("EXPOSE 1-65535 1-65535\nEXPOSE 1")
    builder.copy().skip(one, {}, {})  # a dry run does not count
    builder.skip(most, {}, {})
    with pytest.raises(DockerfileError, match="131,070 ports"):
        builder.skip(one, {}, {})
    builder.begin_stage()
    builder.skip(one, {}, {})
    assert len(image["config"]["ExposedPorts"]) == 1
