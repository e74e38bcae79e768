"""When an agent makes swap space, on plain files. `test_memory_pressure.py` uses a real device."""

from pathlib import Path

import pytest

from prism_agent.linux import zram

_HEADER = "Filename Type Size Used Priority\n"


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine with two zram devices. Another process uses the first one."""
    for name, size in (("zram0", "4096"), ("zram1", "0")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "disksize").write_text(f"{size}\n")
    (tmp_path / "swaps").write_text(_HEADER)
    monkeypatch.setattr(zram, "_DEVICES", tmp_path)
    monkeypatch.setattr(zram, "_SWAPS", tmp_path / "swaps")
    monkeypatch.setattr(zram, "_KUBELET", tmp_path / "kubelet")
    monkeypatch.setattr(zram, "_run", lambda *command: None)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    return tmp_path


def sizes(machine: Path) -> list[str]:
    return [(machine / name / "disksize").read_text().strip() for name in ("zram0", "zram1")]


def test_free_device_becomes_swap_space(machine: Path) -> None:
    zram.add_swap(1000)
    assert sizes(machine) == ["4096", "2000"]


def test_machine_of_kubernetes_gets_no_swap_space(
    machine: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as pod:
        pod.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
        zram.add_swap(1000)
    (machine / "kubelet").mkdir()
    zram.add_swap(1000)
    assert sizes(machine) == ["4096", "0"]


def test_only_swap_space_in_memory_is_used(machine: Path) -> None:
    (machine / "swaps").write_text(f"{_HEADER}/zram0 partition 100 40 -2\n")
    assert zram.free_bytes() == 60 << 10
    with (machine / "swaps").open("a") as file:
        file.write("/swapfile file 100 0 -3\n")
    assert zram.free_bytes() == 0


def test_kernel_without_swap_has_no_swap_space(machine: Path) -> None:
    (machine / "swaps").unlink()
    zram.remove_swap()
    assert zram.free_bytes() == 0
    assert zram.memory_bytes() == 0


def test_busy_device_does_not_stop_the_agent(
    machine: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*command: str) -> None:
        raise FileNotFoundError(command[0])

    monkeypatch.setattr(zram, "_run", fail)
    (machine / "zram1/reset").mkdir()  # so it cannot be written
    zram.add_swap(1000)
    assert "not compressed" in caplog.text
