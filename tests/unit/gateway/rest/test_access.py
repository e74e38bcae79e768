"""Who may make a request from a browser."""

from unittest.mock import AsyncMock, Mock

import pytest

from prism_gateway.hosts import Headers
from prism_gateway.responses import RefusedError
from prism_gateway.rest.access import Access, find_cookie

OWN = "127.0.0.1:8080"


def headers(**named: str) -> Headers:
    return Headers((name.replace("_", "-").encode(), each.encode()) for name, each in named.items())


def check(needs_tokens: bool, host: str = OWN, **named: str) -> bool:
    """Return whether a request with these headers may use the session, or an open cluster."""
    try:
        Access(Mock(needs_tokens=needs_tokens), "example.org").check_page(
            headers(host=host, **named)
        )
    except RefusedError:
        return False
    return True


@pytest.mark.parametrize("needs_tokens", [False, True])
def test_only_own_pages_and_programs_are_accepted(needs_tokens: bool) -> None:
    assert check(needs_tokens)
    assert check(needs_tokens, origin=f"http://{OWN}")
    assert check(needs_tokens, origin=f"http://{OWN}", sec_fetch_site="same-origin")
    assert check(needs_tokens, sec_fetch_site="none")
    assert not check(needs_tokens, origin="http://example.com")
    assert not check(needs_tokens, origin="http://127.0.0.1:3000")
    assert not check(needs_tokens, origin="null")
    assert not check(needs_tokens, sec_fetch_site="cross-site")
    # A page in a sandbox can be on another host of the same site.
    assert not check(needs_tokens, sec_fetch_site="same-site")


def test_open_cluster_refuses_names_that_others_can_let_point_to_it() -> None:
    evil = {"host": "evil.example:8080", "origin": "http://evil.example:8080"}
    assert not check(False, **evil)
    assert not check(False, host="evil.example:8080")
    # Its cookie is only sent to the name where somebody has signed in.
    assert check(True, **evil)
    # Only those who rule the network can give a meaning to a name without a dot.
    for host in ("localhost:8080", "192.0.2.1", "[::1]:8080", "example.org", "gateway:8080"):
        assert check(False, host=host)


def test_pages_of_sandboxes_cannot_replace_the_cookie() -> None:
    theirs = "prism-session=theirs"
    assert find_cookie(headers(cookie=f"{theirs}; __Host-prism-session=own; {theirs}")) == "own"
    assert find_cookie(headers(cookie=f"{theirs}; prism-session=own")) == ""
    assert find_cookie(headers(cookie=theirs, x_forwarded_proto="https")) == ""


async def test_the_name_of_the_project_parameter_can_be_percent_encoded() -> None:
    cluster = Mock(needs_tokens=False, update_policy=AsyncMock())
    await Access(cluster, "localhost").connect(
        {"headers": [], "query_string": b"prism%2Dproject=shop"}
    )
    cluster.connect.assert_called_once_with("", "shop", "")
