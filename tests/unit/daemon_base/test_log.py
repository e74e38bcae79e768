import json
import logging
from collections.abc import Iterator
from pathlib import Path

import pytest

from prism_daemon_base import caller, log
from tests.rigs.waiting import wait_for


@pytest.fixture(autouse=True)
def root() -> Iterator[logging.Logger]:
    root = logging.getLogger()
    before = (root.handlers[:], root.level)
    yield root
    for handler in root.handlers:
        if handler not in before[0]:
            handler.close()
    root.handlers[:], root.level = before


def test_json_format_writes_one_object_per_line(tmp_path: Path) -> None:
    path = tmp_path / "log"
    log.configure("info", "json", str(path))
    log.start()
    logger = logging.getLogger("demo")
    logger.debug("below the level")
    token = caller.request_id.set("req-7")
    logger.info("two\nlines é", extra={"sandbox": "sb-1"})
    caller.request_id.reset(token)
    try:
        raise ValueError("boom")
    except ValueError:
        logger.exception("failed")
    wait_for("both lines", lambda: path.read_bytes().count(b"\n") == 2)
    first, second = (json.loads(line) for line in path.read_text("utf-8").splitlines())
    assert first["message"] == "two\nlines é"
    assert first["sandbox"] == "sb-1"
    assert first["level"] == "info"
    assert first["request_id"] == "req-7"
    assert second.get("request_id") is None
    assert "ValueError: boom" in second["exception"]
