"""Renewing the token of a login."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from prism.access.v1 import login_pb2 as pb

from prism_client.config import ClientConfig
from prism_client.credentials import Renewal, find_renewal, find_token, store_token
from prism_client.renewal import renew_token
from tests.rigs.fakes.prism import FakePrism


@pytest.mark.parametrize(("left_s", "expected"), [(200, "old"), (-60, "new")])
def test_two_processes_never_send_the_same_refresh_token(
    fake: FakePrism,
    config: ClientConfig,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    left_s: int,
    expected: str,
) -> None:
    def finish_login(_: object) -> pb.FinishLoginResponse:
        assert may_answer.wait(30)
        token = {"expire_time": {"seconds": int(time.time()) + 3600}}
        return pb.FinishLoginResponse(secret="new", refresh_token="second", token=token)

    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(fake, "FinishLogin", finish_login, raising=False)
    may_answer = threading.Event()
    config = replace(config, token="old")
    store_token(config.addresses, "old", Renewal(int(time.time()) + left_s, "first", ""))
    with ThreadPoolExecutor() as threads:
        first = threads.submit(renew_token, config)
        fake.wait_for_call("FinishLogin")
        second = threads.submit(renew_token, config)
        if expected == "old":  # a token that is still valid needs no wait
            second.result(30)
        may_answer.set()
        assert first.result(30).token == "new"
        assert second.result(30).token == expected
    assert renew_token(config).token == "new"
    assert [each.refresh_token for each in fake.requests("FinishLogin")] == ["first"]


def test_renewal_changes_all_addresses_of_the_login_and_no_others(
    fake: FakePrism, config: ClientConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    response = pb.FinishLoginResponse(secret="new", refresh_token="second")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(fake, "FinishLogin", lambda _: response, raising=False)
    store_token((*config.addresses, "same:8008"), "old", Renewal(0, "first", ""))
    store_token(["127.0.0.1:1"], "permanent")
    config = replace(config, token="old", addresses=(*config.addresses, "127.0.0.1:1"))
    assert renew_token(config).token == "new"
    assert find_token(["same:8008"]) == "new"
    assert find_renewal(["same:8008"]) == Renewal(0, "second", "")
    assert find_token(["127.0.0.1:1"]) == "permanent"
