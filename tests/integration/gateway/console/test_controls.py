"""Each control of each page does its job.

The browser reports the controls that a page shows, and the tour of that page must use them all. So
a new page, tab, button or menu item fails here until a tour in `controls` checks its effect.
"""

import itertools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page

import prism_gateway
from tests.integration.gateway.console.controls import cluster, histories, sandboxes
from tests.integration.gateway.console.controls.tour import TOURS, Tour
from tests.integration.gateway.console.pages import Gateway

#: Controls that need more than this cluster, and the tests that use them.
ELSEWHERE = {
    ("Frame", "Sign in with Example"): "test_console.py",
    ("Images", "Pull an image > Pull"): "test_pulls.py",
    ("Sandboxes/item/Connections", "Allow"): "test_connections.py",
}
_numbers = itertools.count()


@pytest.fixture(scope="module")
def token(served: Gateway) -> str:
    body = {"name": "me", "role": "ROLE_OPERATOR"}
    secret: str = served.call("POST", "tokens", body).json["secret"]
    # From now on, the gateway needs a token for the links to ports.
    served.kill()
    served.start(secret)
    return secret


@pytest.fixture
def tour(page: Page, served: Gateway, token: str) -> Iterator[Tour]:
    made = Tour(page, served, token, f"p{next(_numbers)}")
    made.call("POST", "projects", {"name": made.project}, project="default")
    assert page.request.post("/session", data={"token": token}, headers={"origin": served.url}).ok
    yield made
    for sandbox in made.call("GET", "sandboxes?pageSize=100").get("sandboxes", []):
        made.request("DELETE", f"sandboxes/{sandbox['id']}?force=true")


@pytest.mark.parametrize("name", TOURS)
def test_each_control_has_its_effect(tour: Tour, name: str) -> None:
    TOURS[name](tour)
    tour.page.evaluate("0")  # the last reports arrive
    assert {page for page, _ in tour.seen} <= TOURS.keys()
    assert tour.used <= tour.seen
    unused = tour.seen - tour.used - ELSEWHERE.keys()
    assert sorted(control for page, control in unused if page == name and control) == []


def test_no_button_hides_in_a_state_that_no_tour_reaches() -> None:
    sources = Path(prism_gateway.__file__).with_name("console").glob("src/**/*.tsx")
    label = re.compile(r'>\s*([A-Z][^<>{}]*?)\s*</button>| action="([^"]+)"')
    labels = {"".join(it) for source in sources for it in label.findall(source.read_text())}
    assert "Pause" in labels
    tours = "".join(Path(str(it.__file__)).read_text() for it in (cluster, histories, sandboxes))
    known = {*re.findall(r'"([^"\n]*)"', tours), "Cancel"}  # `Tour.submit` uses Cancel
    assert labels - known - {control.split(" > ")[-1] for _, control in ELSEWHERE} == set()
