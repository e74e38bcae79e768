"""Builds templates as E2B's SDKs do."""

from typing import Any

from tests.rigs.gateway import GatewayClient
from tests.rigs.waiting import wait_for

#: Templates need bash, which busybox does not have.
BASE = """FROM busybox:1
RUN printf '#!/bin/sh\\nexec sh "$@"\\n' > /bin/bash && chmod 755 /bin/bash
"""


def create(gateway: GatewayClient, name: str) -> str:
    """Create a template, and return the path of its build."""
    made = gateway.api("POST", "/v3/templates", {"name": name, "memoryMB": 512})
    assert made.status == 202, made.body
    return f"/templates/{made.json['templateID']}/builds/{made.json['buildID']}"


def build(gateway: GatewayClient, template: str, **recipe: Any) -> dict[str, Any]:
    """Start a build, and return its last status with all lines of the output."""
    started = gateway.api("POST", f"/v2{template}", {"fromImage": "shell:1", **recipe})
    assert started.status == 202, started.body
    status: dict[str, Any] = {}

    def has_ended() -> bool:
        status.update(gateway.api("GET", f"{template}/status").json)
        return status["status"] != "building"

    wait_for("the build", has_ended)
    return status
