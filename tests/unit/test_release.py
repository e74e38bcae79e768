"""What a release is made of."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from deploy.release import notes, sbom
from prism_contract import __version__

ROOT = Path(__file__).parents[2]


def test_all_files_have_the_same_version() -> None:
    chart = yaml.safe_load((ROOT / "deploy/helm/prism/Chart.yaml").read_text())
    assert chart["version"] == __version__
    assert chart["appVersion"] == __version__
    assert f"\n## {__version__} (" in (ROOT / "CHANGELOG.md").read_text()


def test_the_notes_are_the_section_of_this_version() -> None:
    log = (
        "## 0.1.10\n\nlater\n\n## 0.1.1 (2026-01-31)\n\n### A\n\n[b](b.md)\n\n## 0.1.0\n\nearlier\n"
    )
    assert notes.notes(log, "0.1.1", "abc").endswith("commit abc.\n\n### A\n\nb (`b.md`)")
    with pytest.raises(SystemExit, match=r"no section for 0\.2\.0"):
        notes.notes(log, "0.2.0", "abc")


def test_the_sbom_lists_once_what_is_shipped_and_no_build_tools(tmp_path: Path) -> None:
    for python in ("3.11", "3.12"):
        folder = tmp_path / f"opt/prism/lib/python{python}/site-packages/a_b-1.0.dist-info"
        folder.mkdir(parents=True)
        (folder / "METADATA").write_text("Name: A_b\nVersion: 1.0\n")
        own = folder.with_name("prism_sandboxes-1.0.dist-info")
        own.mkdir()
        (own / "METADATA").write_text("Name: prism-sandboxes\nVersion: 1.0\n")
    urls = [each["purl"] for each in sbom.describe(tmp_path)["components"]]
    assert [url for url in urls if url.startswith("pkg:pypi/")] == ["pkg:pypi/a-b@1.0"]
    names = {url.partition("@")[0].rpartition("/")[2] for url in urls}
    assert names & {"preact", "libc6-dev", "typescript"} == {"preact", "libc6-dev"}


def test_the_notice_names_the_packages_in_the_console() -> None:
    notice = (ROOT / "NOTICE").read_text()
    assert [each["name"] for each in sbom.console_packages() if each["name"] not in notice] == []


class Released:
    """A repository with our scripts, whose last commit is a release."""

    def __init__(self, root: Path) -> None:
        self.root = root
        for name in ("deploy/release/build.sh", "deploy/container/build.sh"):
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, root / name)
        (root / "deploy/unpack_debian.sh").symlink_to("/bin/true")  # these tests download nothing
        commit = "git -c user.name=a -c user.email=a@example.org commit -qm a"
        assert self.run(f"git init -q && git add . && {commit} && git tag v0.1.0").returncode == 0

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        variables = {"PATH": path, "HOME": str(self.root / ".git")}
        return subprocess.run(
            command,
            shell=True,
            cwd=self.root,
            env=variables,
            capture_output=True,
            text=True,
            check=False,
        )


def test_no_release_is_built_from_a_checkout_with_changes(tmp_path: Path) -> None:
    released = Released(tmp_path)
    (tmp_path / "forgotten").touch()
    done = released.run("deploy/release/build.sh")
    assert done.returncode == 1
    assert "the checkout has changes" in done.stderr


def test_a_builder_that_does_not_work_is_noticed_before_anything_is_built(tmp_path: Path) -> None:
    done = Released(tmp_path).run("BUILDER=false deploy/release/build.sh")
    assert done.returncode == 1
    assert done.stdout == ""
    assert "cannot get the base image" in done.stderr


def test_a_release_that_fails_keeps_its_files_and_goes_on_with_them(tmp_path: Path) -> None:
    released = Released(tmp_path)
    (tmp_path / ".git/info/exclude").write_text("build\n")
    kept = tmp_path / "build/release" / released.run("git rev-parse HEAD").stdout.strip()
    steps = ("documents", "clients", "amd64", "arm64")
    names = {step: f"prism-sandboxes_{__version__}_{step}.deb" for step in steps}
    for step, name in names.items():
        (kept / step).mkdir(parents=True)
        (kept / step / name).touch()
    (tmp_path / "build/cannot-save").write_text('[ "$1" != save ]')
    failed = released.run(f"BUILDER='sh {tmp_path}/build/cannot-save' deploy/release/build.sh")
    assert failed.returncode == 1, failed.stderr
    assert "release: image" in failed.stdout, failed.stderr
    assert not (tmp_path / "dist").exists()
    assert released.run("BUILDER=echo deploy/release/build.sh").returncode == 0
    sums = (tmp_path / f"dist/prism-{__version__}/SHA256SUMS").read_text().split()
    assert {*sums[1::2]} == {*names.values(), f"prism-{__version__}-image-amd64.tar.gz"}
