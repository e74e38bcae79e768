"""Which answers are stored, and how a program gets a part of one."""

import base64
import time
from email.utils import formatdate

import pytest

from prism_agent.network.downloads import rules
from prism_agent.network.proxy import sharing
from prism_agent.network.proxy.store_link import Head


def test_keys_never_change_because_recordings_have_them() -> None:
    lookup, _ = sharing.make_lookup(b"GET", b"/a?b", [(b"user-agent", b"pip")], b"")
    assert rules.key_of("example.org", 443, lookup)[:16] == "587a6b95831cee65"


def test_an_answer_is_fresh_for_as_long_as_its_host_says() -> None:
    def is_fresh(age_s: int, asked: bytes = b"") -> bool:
        headers = [("cache-control", "max-age=600"), ("date", formatdate()), ("age", str(age_s))]
        stored = rules.for_cache(Head(200, headers))
        lookup, _ = sharing.make_lookup(b"GET", b"/", [(b"cache-control", asked)], b"")
        return stored is not None and rules.is_fresh(stored, lookup.age_s_max)

    assert [is_fresh(300), is_fresh(601)] == [True, False]
    assert [is_fresh(0, b"max-age=0"), is_fresh(31, b"max-age=0")] == [True, False]


@pytest.mark.parametrize("before", ["", "a", "ab"])
def test_a_secret_is_found_in_base64_at_any_position(before: str) -> None:
    finder = rules.SecretFinder(["top-secret", "short"])
    assert finder.is_in(base64.b64encode(f"{before}top-secret and more".encode()))
    assert not finder.is_in(base64.b64encode(f"{before}top-sacret".encode()), b"short")


@pytest.mark.parametrize(
    ("asked", "if_range", "expected"),
    [
        ("bytes=2-4", "", (206, 2, 5)),
        ("bytes=2-", '"a"', (206, 2, 10)),
        ("bytes=-3", "", (206, 7, 10)),
        ("bytes=5-99", "", (206, 5, 10)),
        ("bytes=10-", "", (416, 0, 0)),
        ("bytes=2-", '"old"', (200, 0, 10)),
        ("bytes=1-2,4-5", "", (200, 0, 10)),
    ],
)
def test_a_range_is_cut_from_the_whole_answer(
    asked: str, if_range: str, expected: tuple[int, int, int]
) -> None:
    head = Head(200, [("etag", '"a"')], 10)
    conditions = sharing.RequestConditions(asked, if_range, "", "")
    fitted = sharing.fit(head, b"GET", conditions)
    assert (fitted.status, fitted.start, fitted.end) == expected


def test_an_answer_whose_end_is_that_of_the_connection_could_be_cut_off() -> None:
    assert not sharing.make_head(b"GET", 200, [], "")[1]
    assert sharing.make_head(b"GET", 200, [(b"content-length", b"1")], "")[1]


def test_an_answer_gets_old_in_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = time.time()
    stored = rules.for_cache(Head(200, [("cache-control", "max-age=600"), ("date", formatdate())]))
    assert stored is not None

    def is_fresh(after_s: int, *headers: tuple[bytes, bytes]) -> bool:
        monkeypatch.setattr(time, "time", lambda: now_s + after_s)
        lookup, _ = sharing.make_lookup(b"GET", b"/", list(headers), b"")
        return rules.is_fresh(stored, lookup.age_s_max)

    assert [is_fresh(590), is_fresh(610)] == [True, False]
    for name in (b"cache-control", b"pragma"):
        assert [is_fresh(after_s, (name, b"no-cache")) for after_s in (25, 35)] == [True, False]


def test_a_recording_keeps_no_error_that_may_pass() -> None:
    lasting = [200, 204, 301, 302, 400, 404, 410]
    passing = [206, 304, 401, 403, 407, 408, 425, 429, *range(500, 600)]
    heads = [Head(status, [("cache-control", "no-store")]) for status in lasting + passing]
    assert [head.status for head in heads if rules.for_recording(head)] == lasting


@pytest.mark.parametrize("name", ["set-cookie", "set-cookie2"])
def test_neither_the_cache_nor_a_recording_keeps_a_cookie(name: str) -> None:
    head = Head(200, [("cache-control", "public, max-age=600"), (name, "session=1")])
    for stored in (rules.for_cache(head), rules.for_recording(head)):
        assert stored is not None
        assert not stored.get(name)


@pytest.mark.parametrize(
    ("line", "is_cached", "is_recorded"),
    [
        (b"GET /a", True, True),
        (b"HEAD /a", True, True),
        (b"POST /a.git/git-upload-pack", False, True),
        (b"POST /-/npm/v1/security/advisories/bulk", False, True),
        (b"POST /a.git/git-receive-pack", False, False),
        (b"POST /a?/git-upload-pack", False, False),
        (b"PUT /a.git/git-upload-pack", False, False),
        (b"PATCH /a", False, False),
        (b"DELETE /a", False, False),
    ],
)
def test_only_requests_that_read_without_credentials_are_shared(
    line: bytes, is_cached: bool, is_recorded: bool
) -> None:
    method, target = line.split()
    for records, is_shared in ((False, is_cached), (True, is_recorded)):
        assert (not sharing.why_private(method, target, [], records=records)) is is_shared
        for name in (b"authorization", b"proxy-authorization", b"cookie", b"x-api-key"):
            assert sharing.why_private(method, target, [(name, b"1")], records=records)


@pytest.mark.parametrize(
    "text", [b"a b/c=de", b"a%20b/c%3Dde", b"a%20b%2Fc%3Dde", b"a%20b%2fc%3dde", b"a+b%2Fc%3Dde"]
)
def test_a_secret_of_8_bytes_is_found_in_each_form_of_urls(text: bytes) -> None:
    assert rules.SecretFinder(["a b/c=de\n"]).is_in(b"other", b"/?key=" + text)


def test_large_heads_and_streams_of_events_are_not_recorded() -> None:
    large = Head(200, [("cache-control", "max-age=600"), ("x-large", "x" * 20_000)])
    assert rules.for_cache(large) is rules.for_recording(large) is None
    assert rules.for_recording(Head(200, [("content-type", "text/event-stream")])) is None


@pytest.mark.parametrize(
    ("headers", "is_stored"),
    [
        ({"content-type": "text/event-stream", "etag": '"a"'}, False),
        ({"cache-control": "no-cache"}, False),
        ({"cache-control": "max-age=0"}, False),
        ({"cache-control": "no-cache", "etag": '"a"'}, True),
    ],
)
def test_a_response_for_only_one_request_is_not_shared_while_it_arrives(
    headers: dict[str, str], is_stored: bool
) -> None:
    assert (rules.for_cache(Head(200, [*headers.items()])) is not None) is is_stored


def test_the_host_gets_all_values_of_a_repeated_header() -> None:
    lookup, _ = sharing.make_lookup(b"GET", b"/", [(b"accept", b"a/b"), (b"accept", b"c/d")], b"")
    assert (b"accept", b"a/b, c/d") in sharing.headers_for_host(lookup, "example.org")


@pytest.mark.parametrize("name", ["cache-control", "expires"])
def test_a_host_whose_clock_is_ahead_gets_no_longer_lifetime(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = time.time()
    lifetime = formatdate(now_s + 9600) if name == "expires" else "max-age=600"
    stored = rules.for_cache(Head(200, [(name, lifetime), ("date", formatdate(now_s + 9000))]))
    assert stored is not None
    monkeypatch.setattr(time, "time", lambda: now_s + 590)
    assert rules.is_fresh(stored, None)
    monkeypatch.setattr(time, "time", lambda: now_s + 660)
    assert not rules.is_fresh(stored, None)
