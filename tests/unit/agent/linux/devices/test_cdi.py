"""Which devices the CDI files of a machine describe, and which ones a sandbox gets."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from prism_agent.errors import StartError
from prism_agent.linux.devices.cdi import Edits, find_devices
from prism_agent.linux.devices.pool import DevicePool, environment, launcher_settings

#: As `nvidia-ctk cdi generate` writes it, with other device files.
NVIDIA = """---
cdiVersion: 0.5.0
kind: nvidia.com/gpu
devices:
    - name: "0"
      containerEdits:
        deviceNodes:
            - path: /dev/nvidia0
              hostPath: /dev/null
    - name: "1"
      containerEdits:
        deviceNodes:
            - path: /dev/nvidia1
              hostPath: /dev/zero
    - name: GPU-1f5c
      containerEdits:
        deviceNodes:
            - path: /dev/nvidia0
              hostPath: /dev/null
    - name: all
      containerEdits:
        deviceNodes:
            - path: /dev/nvidia0
              hostPath: /dev/null
            - path: /dev/nvidia1
              hostPath: /dev/zero
containerEdits:
    env:
        - NVIDIA_VISIBLE_DEVICES=void
    deviceNodes:
        - path: /dev/nvidiactl
          hostPath: /dev/full
    hooks:
        - hookName: createContainer
          path: /usr/bin/nvidia-cdi-hook
          args: [nvidia-cdi-hook, create-symlinks, --link, "libcuda.so.1::/lib/a/libcuda.so"]
          env: [NVIDIA_CTK_DEBUG=false]
        - hookName: createContainer
          path: /usr/bin/nvidia-cdi-hook
          args: [nvidia-cdi-hook, enable-cuda-compat, --host-driver-version=999.88.77]
        - hookName: createContainer
          path: /usr/bin/nvidia-ctk
          args: [nvidia-ctk, hook, update-ldcache, --folder, /lib/a, --folder, /lib/a/vdpau]
        - hookName: createContainer
          path: /usr/bin/nvidia-cdi-hook
          args: [nvidia-cdi-hook, disable-device-node-modification]
    mounts:
        - hostPath: /etc/hostname
          containerPath: /lib/a/libcuda.so.999.88.77
          options: [ro, nosuid, nodev, rbind, rprivate]
"""


def write(directory: Path, kind: str, devices: dict[str, dict[str, Any]], **common: Any) -> None:
    entries = [{"name": name, "containerEdits": edits} for name, edits in devices.items()]
    described = {"cdiVersion": "0.6.0", "kind": kind, "devices": entries, "containerEdits": common}
    directory.mkdir(exist_ok=True)
    (directory / f"{kind.replace('/', '-')}.json").write_text(json.dumps(described))


def test_a_file_of_nvidia_is_read(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "nvidia.yaml").write_text(NVIDIA)
    devices = DevicePool([tmp_path])
    assert devices.counts() == {"nvidia.com/gpu": 2}
    edits = devices.edits(devices.choose({"nvidia.com/gpu": 2}, (), ()))
    assert environment(edits) == {"NVIDIA_VISIBLE_DEVICES": "void"}
    assert edits.links == {"/lib/a/libcuda.so": "libcuda.so.1"}
    assert edits.library_directories == ["/lib/a", "/lib/a/vdpau"]
    assert list(launcher_settings(edits)) == [
        "device=/dev/full",
        "device-at=666 0 0 nvidiactl",
        "device=/dev/null",
        "device-at=666 0 0 nvidia0",
        "device=/dev/zero",
        "device-at=666 0 0 nvidia1",
        "file=/etc/hostname",
        "volume-at=/lib/a/libcuda.so.999.88.77",
    ]
    assert not caplog.records


def test_a_later_directory_counts_and_invalid_files_do_not(tmp_path: Path) -> None:
    first = tmp_path / "1"
    second = tmp_path / "2"
    write(first, "a.b/c", {"0": {"env": ["X=1"]}, "1": {}})
    write(second, "a.b/c", {"0": {"env": ["X=2"]}})
    (second / "broken.json").write_text("{")
    (second / "other.yaml").write_text("kind: 7")
    (second / "ignored.txt").write_text("{")
    found = find_devices([first, tmp_path / "missing", second])
    assert found == {"a.b/c=0": Edits(env=("X=2",)), "a.b/c=1": Edits()}


@pytest.mark.parametrize(
    "edits",
    [
        {"deviceNodes": [{"path": "/dev/missing"}]},
        {"deviceNodes": [{"path": "/etc/hostname"}]},
        {"deviceNodes": [{"path": "/dev/../etc/x", "hostPath": "/dev/null"}]},
        {"deviceNodes": [{"path": "/dev/x", "hostPath": "/etc/hostname"}]},
        {"deviceNodes": [{"path": "/dev/null", "gid": 100_000}]},
        {"mounts": [{"hostPath": "/srv", "containerPath": "/srv", "options": ["rw"]}]},
        {"mounts": [{"hostPath": "/missing.so.1", "containerPath": "/missing.so.1"}]},
        {"netDevices": [{"hostInterfaceName": "eth0", "name": "eth0"}]},
    ],
)
def test_devices_that_sandboxes_cannot_use_are_not_offered(
    tmp_path: Path, edits: dict[str, Any]
) -> None:
    write(tmp_path, "a.b/c", {"0": edits})
    assert DevicePool([tmp_path]).counts() == {}


def test_a_sandbox_gets_the_devices_again_that_it_had(tmp_path: Path) -> None:
    write(tmp_path, "a.b/c", {str(number): {} for number in range(3)})
    devices = DevicePool([tmp_path])
    assert devices.choose({"a.b/c": 1}, (), ()) == ("a.b/c=0",)
    assert devices.choose({"a.b/c": 1}, ("a.b/c=2",), ("a.b/c=0",)) == ("a.b/c=2",)
    # The one that it had is gone, or another sandbox has it.
    assert devices.choose({"a.b/c": 1}, ("a.b/c=7", "a.b/c=0"), ("a.b/c=0",)) == ("a.b/c=1",)
    with pytest.raises(StartError, match=r"needs 3 a\.b/c, but 2 are free"):
        devices.choose({"a.b/c": 3}, (), ("a.b/c=0",))


def test_no_device_is_counted_twice_if_two_programs_describe_it(tmp_path: Path) -> None:
    first, second, both = (
        {"path": f"/dev/gpu{number}", "hostPath": "/dev/null"} for number in ("0", "0-part", "1")
    )
    write(tmp_path / "1", "a.b/c", {"0": {"deviceNodes": [first]}})
    write(tmp_path / "2", "a.b/c", {"uuid": {"deviceNodes": [second, first]}})
    assert list(find_devices([tmp_path / "1", tmp_path / "2"])) == ["a.b/c=0"]
    # Parts of one device share a file, and each has others of its own.
    parts = {"0:0": {"deviceNodes": [both, first]}, "0:1": {"deviceNodes": [both, second]}}
    write(tmp_path / "3", "a.b/c", parts)
    assert list(find_devices([tmp_path / "3"])) == ["a.b/c=0:0", "a.b/c=0:1"]


def test_json_with_tabs_is_read_next_to_files_that_cannot_be(tmp_path: Path) -> None:
    described = {"kind": "example.com/card", "devices": [{"name": "0"}]}
    (tmp_path / "card.json").write_text(json.dumps(described, indent="\t"))
    (tmp_path / "half.json").write_text("{")
    (tmp_path / "loop.json").symlink_to("loop.json")
    assert list(find_devices([tmp_path])) == ["example.com/card=0"]


def test_a_file_that_could_not_be_read_is_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.json").write_text('{"kind": "a.org/b", "devices": [{"name": "0"}]}')
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", Mock(side_effect=PermissionError))
        assert not find_devices([tmp_path])
    assert list(find_devices([tmp_path])) == ["a.org/b=0"]


def test_a_device_with_a_link_without_a_target_is_not_offered(tmp_path: Path) -> None:
    hook = {"path": "nvidia-cdi-hook", "args": ["-", "create-symlinks", "--link", "/lib/a"]}
    device = {"name": "0", "containerEdits": {"hooks": [hook]}}
    (tmp_path / "a.json").write_text(json.dumps({"kind": "a.org/b", "devices": [device]}))
    assert not find_devices([tmp_path])
