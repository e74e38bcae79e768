"""The console pulls images from a real registry."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.integration.gateway.console.pages import Gateway, check_accessible, click, see
from tests.rigs.browser import chromium
from tests.rigs.image_builder import busybox_image, file, layer
from tests.rigs.registry import Registry
from tests.rigs.shared import NODES, Project

pytestmark = chromium


@pytest.fixture(scope="module")
def served(registry: Registry, gateway_project: Project) -> Iterator[Gateway]:
    gateway = Gateway(gateway_project.api)
    yield gateway
    gateway.kill()


def pull(page: Page, image: str) -> None:
    page.get_by_role("textbox", name="Image").fill(image)
    click(page, "Pull")


def test_pulled_image_is_on_all_nodes_and_starts_a_sandbox(
    page: Page, served: Gateway, registry: Registry, tmp_path: Path
) -> None:
    own = layer([file("origin", "from the registry")])  # no node has this layer
    layout = busybox_image(tmp_path / "layout", layers=[own])
    image = registry.push(layout, "console/app:1")
    page.goto("/#/images")
    click(page, "Pull an image")
    page.get_by_label("On all nodes").check()
    pull(page, image)
    page.get_by_text(f"{image} is ready to use.").wait_for()
    listed = page.get_by_role("row").filter(has_text=image)
    for node in NODES:
        expect(listed).to_contain_text(node)
    page.screenshot(path=tmp_path / "pulled.png")
    copies = served.call("GET", f"images/{image}").json["copies"]
    assert {each["nodeName"] for each in copies} == {*NODES}

    page.get_by_label(f"Actions for {image}").click()
    click(page, "New sandbox…")
    page.get_by_label("Name", exact=True).fill("pulled")
    click(page, "Create")
    page.get_by_role("heading", name="pulled Ready").wait_for()
    click(page, "Terminal", "link")
    see(page, "#")
    page.keyboard.type("cat /origin\n")
    see(page, "from the registry")


def test_failed_pull_says_why_and_can_be_repeated(
    page: Page, served: Gateway, registry: Registry, tmp_path: Path
) -> None:
    image = f"{registry.address}/console/late:1"
    page.goto("/#/images")
    click(page, "Pull an image")
    problem = page.get_by_role("dialog").get_by_role("alert")
    pull(page, "Not an image")
    expect(problem).to_contain_text("'Not an image' is not an image reference")
    pull(page, image)
    reason = f"{image}: the registry does not have it: check the name and the tag"
    expect(problem).to_contain_text(reason)
    page.get_by_label("On all nodes").check()
    click(page, "Pull")
    expect(problem).to_have_text(f"On one, two: image {reason}")
    page.screenshot(path=tmp_path / "failed.png")
    check_accessible(page)
    assert served.client.request("GET", f"/v1/images/{image}").status == 404

    registry.push(busybox_image(tmp_path / "layout"), "console/late:1")
    click(page, "Pull")
    page.get_by_role("row").filter(has_text=image).wait_for()
    served.call("GET", f"images/{image}")
