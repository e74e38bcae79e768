"""An image that is in use stays on all nodes."""

from unittest.mock import AsyncMock

import pytest
from prism.image.v1 import image_pb2

from prism_common.errors import WrongStateError
from prism_control.api.images.users import check_unused, wait_unused
from prism_control.state.model import SandboxState
from prism_control.state.projects import NO_QUOTA, CreateProject
from tests.unit.control.state.builders import Driver

DIGEST = "sha256:" + "1" * 64
NAME = "docker.io/library/python:3"


def found(*references: str, in_use: bool = True, node: str = "n1") -> image_pb2.Image:
    copy = image_pb2.ImageCopy(node_id=node, node_name=f"name-{node}", in_use=in_use)
    return image_pb2.Image(digest=DIGEST, references=references, copies=[copy])


@pytest.fixture
def driver() -> Driver:
    """A state with a sandbox of another project that uses the image."""
    driver = Driver()
    driver.run(CreateProject("", "other", NO_QUOTA, 1))
    driver.create_in_state(SandboxState.READY, "s9", image="python:3", project="other")
    return driver


@pytest.mark.parametrize("reference", ["python:3", DIGEST])
def test_error_names_the_sandboxes_that_use_the_image(driver: Driver, reference: str) -> None:
    driver.create_in_state(SandboxState.READY, "s1", image="python:3")
    driver.create_in_state(SandboxState.READY, "s2", image="node:22")
    images = [found(NAME), found(NAME, in_use=False, node="n2")]
    with pytest.raises(WrongStateError) as caught:
        check_unused(driver.machine, reference, images)
    assert caught.value.reason == "IMAGE_IN_USE"
    assert "used by sandbox name-s1 on name-n1," in caught.value.message


async def test_users_of_other_projects_are_not_named(driver: Driver) -> None:
    with pytest.raises(WrongStateError, match="by another project on name-n1"):
        await wait_unused(
            lambda: driver.machine, "python:3", AsyncMock(return_value=([found(NAME)], None))
        )


def test_an_image_can_lose_one_of_its_names() -> None:
    machine = Driver().machine
    check_unused(machine, "python:3", [found(NAME, "docker.io/library/python:3.12")])
    check_unused(machine, DIGEST, [found(NAME, f"evals.17//{NAME}")])
    check_unused(machine, "python:3", [found(NAME, in_use=False)])


@pytest.mark.parametrize("image", ["python:3", "snapshot://a"])
async def test_removal_waits_for_a_sandbox_that_is_being_deleted(image: str) -> None:
    driver, asked = Driver(), 0
    driver.create_in_state(SandboxState.DELETING, "s1", image=image)

    async def ask() -> tuple[list[image_pb2.Image], None]:
        nonlocal asked
        asked += 1
        return [found(NAME, in_use=asked < 3)], None

    await wait_unused(lambda: driver.machine, "python:3", ask)
    assert asked == 3
