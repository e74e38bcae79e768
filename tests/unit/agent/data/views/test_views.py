"""Views, their differences, and patches that `git apply` and `patch` accept."""

import contextlib
import errno
import io
import os
import random
import re
import shutil
import stat
import subprocess
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock, PropertyMock

import pytest

from prism_agent.data.images.image import Image
from prism_agent.data.images.merged import overlay_prefix
from prism_agent.data.snapshots.tree import WHITEOUT, Directory, File, Piece, Tree
from prism_agent.data.views.archives import write_archive, write_layer
from prism_agent.data.views.diff import Comparison, walk
from prism_agent.data.views.git_ignore import IgnoredFiles, Rule
from prism_agent.data.views.image import ImageFiles
from prism_agent.data.views.patch import Binaries, write_patch
from prism_agent.data.views.view import Layout, View
from prism_agent.linux.user_namespace import owner_in_sandboxes
from tests import needs

pytestmark = needs.agent_rights
DIRECTORY = File(stat.S_IFDIR | 0o755)
REGULAR = stat.S_IFREG | 0o644
LINK = stat.S_IFLNK | 0o777
Make = Callable[..., View]


@pytest.fixture
def view() -> Iterator[Make]:
    """Takes layers, the topmost first. The data of a piece is its `chunk`."""
    with contextlib.closing(ImageFiles()) as files:

        def make(
            *layers: Path, tree: Tree | None = None, on_part: Callable[[], None] = lambda: None
        ) -> View:
            image = Image("test", "", layers)
            return View(files, image, tree or {}, read, Layout(), on_part)

        def read(piece: Piece) -> bytes:
            return piece.chunk[piece.start : piece.start + piece.size]

        yield make


def saved(data: bytes, offset: int = 0) -> File:
    return File(REGULAR, size=offset + len(data), pieces=(Piece(offset, len(data), data, 0),))


def root_with(files: dict[bytes, File]) -> Tree:
    return {b"0/upper": Directory(DIRECTORY, b"", files)}


def fill(root: Path, files: dict[bytes, bytes | str]) -> Path:
    """A text is the target of a link. Data that begins with `#!` is a program."""
    root.mkdir(0o755)
    for name, content in files.items():
        (path := root / os.fsdecode(name)).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, str):
            path.symlink_to(content)
        else:
            path.write_bytes(content)
            path.chmod(0o755 if content.startswith(b"#!") else 0o644)
    return root


def describe(root: Path) -> dict[Path, tuple[int, object]]:
    return {
        it.relative_to(root): (
            it.lstat().st_mode & ~0o077,
            it.readlink() if it.is_symlink() else it.read_bytes(),
        )
        for it in root.rglob("*")
        if it.is_symlink() or it.is_file()
    }


NOISE = random.Random(1).randbytes(3_000_000)
ODD_NAMES = (b"with space", b"\xff\xfe", b"new\nline", b'"quote\\', "ü".encode(), b"-dash", b"a\tb")
OLD: dict[bytes, bytes | str] = {
    b"text": b"".join(b"%d\n" % number for number in range(100)),
    b"gets an end": b"a\nb",
    b"loses its end": b"a\nb\n",
    b"windows": b"a\r\nb\r\n",
    b"latin": b"\xe4\n",
    b"binary": b"\0" + NOISE[:5000],
    b"gone/binary": b"\0\1",
    b"gone/empty": b"",
    b"gone/link": "nowhere",
    b"emptied": b"a\n",
    b"filled": b"",
    b"only mode": b"a\n",
    b"becomes a program": b"a\n",
    b"link": "text",
    b"becomes a link": b"a\n",
    b"becomes a file": "text",
    **{b"odd/" + name: b"a\n" for name in ODD_NAMES},
}
NEW: dict[bytes, bytes | str] = {
    b"text": b"".join(b"%d\n" % number for number in range(-1, 99) if number != 50),
    b"gets an end": b"a\nb\n",
    b"loses its end": b"a\nb",
    b"windows": b"a\r\nc\r\n",
    b"latin": b"\xf6\n",
    b"binary": b"\0" + NOISE,
    b"new/binary": b"\0\2",
    b"new/empty": b"",
    b"new/link": "../text",
    b"new/odd link": os.fsdecode(b"\xff"),
    b"new/patch": b"--- a/text\n+++ b/text\n@@ -1 +1 @@\n\\ No newline\n",
    b"emptied": b"",
    b"filled": b"a\n",
    b"only mode": b"a\n",
    b"becomes a program": b"#!/bin/sh\n",
    b"link": "latin",
    b"becomes a link": "text",
    b"becomes a file": b"a\n",
    **{b"odd/" + name: b"b\n" for name in ODD_NAMES},
    **{b"new/" + name: b"" for name in ODD_NAMES},
}


@pytest.mark.parametrize(
    ("program", "binaries"),
    [
        ("git apply", Binaries.ENCODED),
        ("git apply", Binaries.AS_TEXT),
        ("patch -p1 --force --no-backup-if-mismatch", Binaries.AS_TEXT),
    ],
)
@pytest.mark.parametrize("is_reversed", [False, True])
def test_a_patch_makes_the_new_files_of_the_old_ones(
    tmp_path: Path, view: Make, program: str, binaries: Binaries, is_reversed: bool
) -> None:
    swapped = {b"was a file": b"a\n", b"was a directory/a": b"a\n"}
    after = {b"was a file/a": b"a\n", b"was a directory": b"a\n"}
    if program != "git apply":  # `patch` cannot do that with the patches of git either
        swapped = after = {}
    old = fill(tmp_path / "old", OLD | swapped)
    new = fill(tmp_path / "new", NEW | after)
    (new / "only mode").chmod(0o700)
    os.chown(new / "only mode", owner_in_sandboxes(0), -1)
    fill(new / ".git", {b"index": b"git would refuse it"})
    old, new = (new, old) if is_reversed else (old, new)
    patch = b"".join(write_patch(Comparison(view(old), view(new)), b"/", binaries))
    assert binaries is Binaries.AS_TEXT or patch.decode()
    for each in (old, new):
        shutil.rmtree(each / ".git", ignore_errors=True)
    done = subprocess.run(program.split(), input=patch, cwd=old, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert describe(old) == describe(new)


def shell(directory: Path, script: str, data: bytes = b"") -> bytes:
    git = 'git() { command git -c user.name=a -c user.email=a@b "$@"; }'
    done = subprocess.run(
        ["sh", "-ec", f"{git}; {script}"],
        input=data,
        cwd=directory,
        capture_output=True,
        env={"PATH": os.environ["PATH"]},
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(
    "use",
    [
        "git apply --check ../p; git apply --summary ../p | sort; git apply --index ../p",
        "git apply --cached ../p",
        "rm -rf .git; git init -q; git apply ../p; git apply --reverse ../p; git add -A",
        "sed -i s/^48/other/ text; git commit -qam other; git apply --3way ../p",
        "sed -i 20d text; git apply --reject ../p; git add -A",
        "(printf 'From: a <a@b>\\nSubject: a\\n\\n---\\n'; cat ../p) | git am --keep-cr",
        "mkdir .d; git mv -- * .d; git apply --index --directory=.d --exclude='*/odd/*' ../p",
    ],
)
def test_a_patch_has_the_same_effect_as_that_of_git(tmp_path: Path, view: Make, use: str) -> None:
    old = fill(tmp_path / "old", OLD)
    new = fill(tmp_path / "new", NEW | {b"binary": b"\0"})
    shell(old, "git init -q; git add .; git commit -qm old; cp -r .git ../new")
    ours = b"".join(write_patch(Comparison(view(old), view(new)), b"/", Binaries.ENCODED))
    theirs = shell(new, "git add -A; git diff --cached --binary --no-renames")
    script = f"cat > p; rm -rf clone; git clone -q old clone; cd clone; {use}; git ls-files -s"
    assert shell(tmp_path, script, ours) == shell(tmp_path, script, theirs)


@pytest.mark.parametrize(
    "init",
    [
        "git init -q",
        "git init -q --object-format=sha256",
        "git init -q; git config index.version 4",
        "git init -q --separate-git-dir ../git; echo gitdir: ../git > .git",
    ],
)
def test_a_patch_leaves_out_what_git_ignores(tmp_path: Path, view: Make, init: str) -> None:
    names = b"a.pyc gone.pyc tracked.pyc forced.pyc build/tracked build/a sub/a.pyc source".split()
    (old := tmp_path / "old").mkdir()
    files: dict[bytes, bytes | str] = dict.fromkeys([*names, b"l" * 200], b"old\n")
    fill(old / "repo", files | {b".gitignore": b"*.pyc\nbuild/", b"sub/.gitignore": b"!a.pyc"})
    shell(old / "repo", f"{init}; git add .; git add -f tracked.pyc build/tracked; git commit -m a")
    shell(
        tmp_path,
        "cp -a old new; cd new/repo; rm gone.pyc; mkdir cache; echo '*' > cache/.gitignore;"
        "echo new | tee *.pyc build/* sub/* source new new.pyc sub/new.pyc cache/a local;"
        "printf 'source\\nlocal' > $(git rev-parse --git-dir)/info/exclude; git add -fN forced.pyc",
    )
    comparison = Comparison(view(old), view(tmp_path / "new"))
    ours, inner = (
        b"".join(write_patch(comparison, path, Binaries.ENCODED))
        for path in (b"/repo", b"/repo/sub")
    )
    assert inner.count(b"diff --git") == 1
    assert b"cache/a" in b"".join(write_patch(comparison, b"/repo", Binaries.NAMED))
    applied = shell(old / "repo", "git apply --cached; git ls-files -s", ours)
    assert applied == shell(tmp_path / "new/repo", "git add -A; git ls-files -s")


@pytest.mark.parametrize("unrelated", [b"", b"other\n" * 20], ids=["few rules", "indexed rules"])
def test_random_rules_ignore_the_same_files_as_in_git(
    tmp_path: Path, view: Make, unrelated: bytes
) -> None:
    choice = random.Random(1)
    tokens = [
        *b"a b a b / / *? a*b ? /**/ /* ! # [ ] [!a] []a] [a-b] [[:alpha:]] \\*".split(),
        b" ",
    ]
    names = [b"a/a", b"a/b/a", b"a/b/ab", b"ab/a/b/b", b"b", b"aab", b"]", b"*", b"b ", b"#", b"!"]
    files: dict[bytes, bytes | str] = {b"slow/.gitignore": b"**/*a" * 9 + b"*a" * 50 + b"b"}
    files[b"slow/" + b"a/" * 30 + b"a" * 250] = b""
    for number in range(150):
        lines = (
            choice.choice((b"", b"", b"!", b"**/"))
            + b"".join(choice.choices(tokens, k=choice.randint(1, 3)))
            + choice.choice((b"", b"", b"", b"/**", b"\\ ", b"\r"))
            for _ in range(5)
        )
        files |= {b"%d/%s" % (number, name): b"" for name in names}
        files[b"%d/.gitignore" % number] = unrelated + b"\n".join(lines) + b"\n"
    repo = fill(tmp_path / "repo", files)
    added = shell(
        repo, "git init -q; git read-tree --empty; git ls-files -zo -x slow --exclude-standard"
    )
    ignored = IgnoredFiles(view(repo), b"/")
    found = {it for it in files if b"/" + it not in ignored and not it.startswith(b"slow")}
    assert found == {*added.split(b"\0")[:-1]}


@pytest.mark.parametrize("rule", [b"**/n%d/*.o", b"**/*n%d*.o", b"**/generated/**/n%d/?.o"])
def test_a_path_tries_few_of_many_rules(
    tmp_path: Path, view: Make, monkeypatch: pytest.MonkeyPatch, rule: bytes
) -> None:
    numbers = range(1000, 1500)
    repo = fill(tmp_path / "r", {b".gitignore": b"\n".join(rule % it for it in numbers)})
    shell(repo, "git init; git read-tree --empty")
    ignored = IgnoredFiles(view(repo), b"/")
    assert b"/source" not in ignored
    pattern = PropertyMock(return_value=re.compile(b"(?!)"))
    monkeypatch.setattr(Rule, "pattern", pattern)
    assert not any(b"/generated/n%d/a.o" % it in ignored for it in numbers)
    assert len(numbers) <= pattern.call_count < 30 * len(numbers)


@pytest.mark.parametrize(
    "rules", [(b"[" * 1023 + b"\n") * 1024, b"[a]\n" * 500], ids=["slow to parse", "slow to match"]
)
def test_hostile_rules_get_little_time(
    tmp_path: Path, view: Make, monkeypatch: pytest.MonkeyPatch, rules: bytes
) -> None:
    monkeypatch.setattr("prism_agent.data.views.git_ignore._CPU_S", 0.1)
    shell(repo := fill(tmp_path / "r", {b".gitignore": rules}), "git init; git read-tree --empty")
    ignored = IgnoredFiles(view(repo), b"/")
    with pytest.raises(OSError, match="takes too long"):
        any(b"/%d" % number in ignored for number in range(20_000))


def test_a_large_list_of_rules_is_not_skipped(tmp_path: Path, view: Make) -> None:
    repo = fill(tmp_path / "r", {b".gitignore": b"a\n" * (1 << 20)})
    shell(repo, "git init; git read-tree --empty")
    with pytest.raises(OSError, match="too large"):
        _ = b"/a" in IgnoredFiles(view(repo), b"/")


def test_no_link_leads_out_of_a_view(tmp_path: Path, view: Make) -> None:
    secret = fill(tmp_path / "node", {b"secret": b"of the node"})
    links: dict[bytes, bytes | str] = {b"far": str(secret), b"up": "../../node", b"loop": "loop"}
    layer = fill(tmp_path / "layer", {**links, b"node/own": b"a"})
    tree = {
        b"0/upper": Directory(
            DIRECTORY, b"", {b"mine": File(LINK, target=bytes(secret))}, frozenset({b"renamed"})
        ),
        b"0/upper/renamed": Directory(DIRECTORY, b"far", {}),
    }
    files = view(layer, tree=tree)
    for path in (b"far", b"up", b"mine", b"renamed", b"../node", bytes(secret)):
        with pytest.raises(FileNotFoundError):
            files.resolve(path + b"/secret")
    assert files.resolve(b"up/own").path == b"node/own"
    with pytest.raises(OSError, match="symbolic links"):
        files.resolve(b"loop")


def test_a_link_to_an_ignored_directory_hides_no_change(tmp_path: Path, view: Make) -> None:
    old = fill(tmp_path / "old", {b"repo/test": b"hard"})
    new = fill(tmp_path / "new", {b"repo": "ignored", b"ignored/test": b"easy"})
    comparison = Comparison(view(old), view(new), {b"ignored"})
    assert [each.path for each in comparison.below(b"/repo")] == [b"test"]
    assert [each.path for each in comparison.below(b"/")] == [b"repo", b"repo/test"]


def test_upper_layers_hide_what_lower_ones_have(tmp_path: Path, view: Make) -> None:
    names = b"merged/low", b"opaque/low", b"removed/low", b"file/low", b"directory", b"gone"
    low = fill(tmp_path / "low", dict.fromkeys(names, b""))
    names_above = b"merged/top", b"opaque/top", b"file", b"directory/top"
    top = fill(tmp_path / "top", dict.fromkeys(names_above, b""))
    os.setxattr(top / "opaque", overlay_prefix() + "opaque", b"y")
    os.mknod(top / "removed", stat.S_IFCHR)
    files = view(top, low, tree=root_with({b"gone": WHITEOUT}))
    found = {path for path, node in walk(files, files.root, b"") if not node.is_directory}
    assert found == {b"merged/low", *names_above}


def test_the_same_data_is_no_change_however_it_is_stored(tmp_path: Path, view: Make) -> None:
    data = bytes(5000) + b"end"
    layer = fill(tmp_path / "layer", dict.fromkeys((b"same", b"hole", b"other", b"owner"), data))
    tree = root_with(
        {
            b"same": saved(data),
            b"hole": saved(b"end", 5000),
            b"other": saved(b"End", 5000),
            b"owner": File(REGULAR, uid=1, size=len(data), pieces=saved(data).pieces),
        }
    )
    found = Comparison(view(layer), view(layer, tree=tree)).below(b"/")
    assert [each.path for each in found] == [b"other", b"owner"]


def test_a_comparison_costs_what_is_different(tmp_path: Path, view: Make) -> None:
    layer = fill(tmp_path / "layer", {b"%d" % number: b"" for number in range(300)})
    names = frozenset(b"d%d" % number for number in range(1000))
    many = Directory(DIRECTORY, None, {b"%d" % number: saved(b"a") for number in range(1000)})
    old = {b"0/upper": Directory(DIRECTORY, b"", {}, names)}
    old |= {b"0/upper/" + name: many for name in names}
    new = old | {b"0/upper/d7": Directory(DIRECTORY, None, many.files | {b"5": saved(b"b")})}
    steps = list[None]()
    views = [view(layer, tree=each, on_part=lambda: steps.append(None)) for each in (old, new)]
    assert [each.path for each in Comparison(*views).below(b"/")] == [b"d7/5"]
    assert len(steps) < 10


def test_holes_cost_nothing_and_are_no_part_of_a_patch(tmp_path: Path, view: Make) -> None:
    layer = fill(tmp_path / "layer", {})
    size = 1 << 40
    old, new = (view(layer, tree=root_with({b"a": saved(it, size)})) for it in (b"a", b"b"))
    (found,) = Comparison(old, new).below(b"/")
    assert found.new is not None
    data = b"".join(write_archive(new, [(b"a", found.new)]))
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        assert archive.getmember("a").size == size + 1
        assert len(data) < 5000
    with pytest.raises(OSError, match="too large") as raised:
        list(write_patch(Comparison(old, new), b"/", Binaries.ENCODED))
    assert raised.value.errno == errno.EFBIG
    assert raised.value.filename == b"a"
    assert b"Binary files" in b"".join(write_patch(Comparison(old, new), b"/", Binaries.NAMED))


def test_deep_trees_are_compared_as_far_as_programs_can_name_them(
    tmp_path: Path, view: Make
) -> None:
    def deep(levels: int) -> Comparison:
        tree = {
            b"0/upper" + b"/d" * n: Directory(
                DIRECTORY, None, {}, frozenset([b"d"] if n < levels else [])
            )
            for n in range(levels + 1)
        }
        return Comparison(view(tmp_path), view(tmp_path, tree=tree))

    assert len(list(deep(2000).below(b"/"))) == 2000
    with pytest.raises(OSError, match="more than 4095 bytes"):
        list(deep(2100).below(b"/"))


@pytest.mark.parametrize("distance", [2, 1 << 24], ids=["small holes", "large holes"])
def test_an_archive_fills_only_small_holes_of_a_file_that_has_too_many(
    view: Make, tmp_path: Path, distance: int
) -> None:
    pieces = tuple(Piece(number * distance, 1, b"a", 0) for number in range(66_000))
    files = view(tmp_path, tree=root_with({b"f": File(REGULAR, size=1 << 41, pieces=pieces)}))
    parts = write_archive(files, [(b"f", files.resolve(b"f"))])
    if distance == 2:
        assert b"65536\n0\n1\n" in (header := next(parts))
        assert header.rstrip(b"\0").endswith(b"\n%d\n0\n" % (1 << 41))
    else:
        with pytest.raises(OSError, match="holes, too many for an archive"):
            next(parts)


def test_a_missing_layer_is_not_an_empty_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{ImageFiles.__module__}.mount_layer", Mock(side_effect=FileNotFoundError))
    with pytest.raises(OSError, match="missing on the node"):
        ImageFiles().find(Mock(path=b"", layers=[Mock()]), b"a")


def test_a_layer_removes_a_file_of_the_image_that_a_pipe_has_replaced(
    tmp_path: Path, view: Make
) -> None:
    pipe = File(stat.S_IFIFO | 0o644)
    tree = root_with({b"replaced": pipe, b"new": pipe})
    files = view(fill(tmp_path / "layer", {b"replaced": b"a"}), tree=tree)
    with tarfile.open(fileobj=io.BytesIO(b"".join(write_layer(files, ())))) as archive:
        assert archive.getnames() == [".wh.replaced"]


def test_a_layer_leaves_out_an_excluded_path_that_leads_through_a_link(
    tmp_path: Path, view: Make
) -> None:
    tree = {
        b"0/upper": Directory(DIRECTORY, b"", {}, frozenset({b"run"})),
        b"0/upper/run": Directory(DIRECTORY, b"run", {b"key": saved(b"a"), b"kept": saved(b"b")}),
    }
    files = view(fill(tmp_path / "layer", {b"var/run": "/run", b"run/old": b""}), tree=tree)
    data = b"".join(write_layer(files, [b"var/run/key", b"var/run"]))
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        assert archive.getnames() == ["run", "run/kept"]


def test_a_new_repository_without_an_index_ignores_files(tmp_path: Path, view: Make) -> None:
    layer = fill(tmp_path / "layer", {b".git/HEAD": b"ref: a\n", b".gitignore": b"/target\n"})
    ignored = IgnoredFiles(view(layer), b"/")
    assert b"/main.rs" not in ignored
    assert b"/target/main" in ignored


def test_an_ignored_directory_that_replaces_a_tracked_link_is_ignored(
    tmp_path: Path, view: Make
) -> None:
    repo = fill(tmp_path / "r", {b".gitignore": b"modules/\r", b"modules": "elsewhere"})
    shell(repo, "git init -q; git add .; rm modules; mkdir modules")
    assert b"/modules/a" in IgnoredFiles(view(repo), b"/")


def test_a_closed_directory_of_a_user_outside_sandboxes_hides_its_files(
    tmp_path: Path, view: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{ImageFiles.__module__}.owner_in_sandboxes", lambda _: 1 << 32)
    layer = fill(tmp_path / "layer", {b"closed/file": b"a", b"unlisted/file": b"a"})
    (layer / "closed").chmod(0o700)
    (layer / "unlisted").chmod(0o711)
    with contextlib.closing(ImageFiles()) as files:
        found = View(files, Image("host", "", (layer,)), {}, lambda _: b"", Layout())
        assert found.resolve(b"unlisted/file").file.size == 1
        with pytest.raises(PermissionError):
            found.resolve(b"closed/file")
