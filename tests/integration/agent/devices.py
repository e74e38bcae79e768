"""Devices that each machine has, described in a CDI file."""

import json
from pathlib import Path
from typing import Any

from prism.sandbox.v1 import sandbox_pb2

from tests.rigs.fakes.control_plane import FakeControlPlane

KIND = "test.local/full"


def describe(directory: Path) -> dict[str, Any]:
    """Return a CDI file with two devices, and what NVIDIA's files have too."""
    library = next(Path("/usr/lib").glob("*-linux-gnu/libz.so.1"), Path("/usr/lib64/libz.so.1"))
    hook = {"hookName": "createContainer", "path": "/usr/bin/nvidia-cdi-hook"}
    node = {"hostPath": "/dev/full", "fileMode": 0o660, "gid": 4321}
    devices = [
        {"deviceNodes": [{"path": f"/dev/test/full{number}", **node}]} for number in range(2)
    ]
    return {
        "cdiVersion": "0.5.0",
        "kind": KIND,
        "devices": [
            *({"name": str(number), "containerEdits": each} for number, each in enumerate(devices)),
            {"name": "uuid-of-0", "containerEdits": devices[0]},
            {"name": "all", "containerEdits": {"deviceNodes": [{"path": "/dev/full"}]}},
        ],
        "containerEdits": {
            "env": ["TEST_DEVICES=void"],
            "mounts": [
                {"hostPath": str(path), "containerPath": f"/opt/test/{name}", "options": ["ro"]}
                for path, name in ((directory, "data"), (library, "libz-of-test.so"))
            ],
            "hooks": [
                {
                    **hook,
                    "args": ["nvidia-cdi-hook", "create-symlinks", "--link", "data::/opt/a/b"],
                },
                {**hook, "args": ["nvidia-cdi-hook", "update-ldcache", "--folder", "/opt/test"]},
            ],
        },
    }


def write_description(directory: Path) -> str:
    """Write the CDI file and what it names; return the agent's flag for it."""
    (directory / "cdi").mkdir()
    (directory / "data").mkdir()
    (directory / "data" / "file").write_text("of the host")
    (directory / "cdi" / "test.json").write_text(json.dumps(describe(directory / "data")))
    return f"--cdi-spec-dir={directory}/cdi"


async def start(control_plane: FakeControlPlane, name: str, count: int = 1) -> None:
    await control_plane.create(name, spec=sandbox_pb2.SandboxSpec(devices={KIND: count}))
