"""Opens files below a directory while other programs of the machine rename theirs."""

import errno
import os
from pathlib import Path

import pytest

from prism_agent.linux.kernel import current
from prism_agent.linux.open_inside import open_deep, open_inside


@pytest.mark.parametrize(("renames", "succeeds"), [(500, True), (10**9, False)])
def test_renames_elsewhere_delay_a_path_with_parents_for_a_limited_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renames: int, succeeds: bool
) -> None:
    kernel = type(current.kernel)
    left = iter(range(renames))
    openat2 = kernel.openat2

    def disturbed(*arguments: object) -> int:
        if next(left, None) is not None:
            raise OSError(errno.EAGAIN, "a rename")
        return openat2(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(kernel, "openat2", disturbed)
    (tmp_path / "f").touch()
    root = os.open(tmp_path, os.O_PATH)
    try:
        if succeeds:
            os.close(open_inside(root, "../f", os.O_RDONLY))
        else:
            with pytest.raises(BlockingIOError):
                open_inside(root, "../f", os.O_RDONLY)
    finally:
        os.close(root)


@pytest.mark.parametrize(
    ("path", "code"),
    [(b"f\0g", errno.EINVAL), (b"f" * 5000, errno.ENAMETOOLONG)],
    ids=["nul", "long"],
)
def test_impossible_name_is_an_error_of_the_file(tmp_path: Path, path: bytes, code: int) -> None:
    (tmp_path / "f").touch()
    root = os.open(tmp_path, os.O_PATH)
    try:
        with pytest.raises(OSError, match=os.strerror(code)):
            open_deep(root, path, os.O_PATH)
    finally:
        os.close(root)
