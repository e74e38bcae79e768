"""Builds from Dockerfiles: which stages are needed, and which files are copied."""

import gzip
import io
import os
import subprocess
import tarfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from prism.image.v1.image_pb2 import CommitSandboxRequest
from prism.sandbox.v1.sandbox_pb2 import Sandbox
from prism.volume.v1.volume_pb2 import Volume

from prism_client import ClientError
from prism_client.aio.building import build
from prism_client.aio.building.cache import next_key
from prism_client.aio.building.cache_volumes import CacheVolumes
from prism_client.aio.building.context import Context, Source, path_with_parents
from prism_client.aio.building.files import StageFiles
from prism_client.aio.building.modes import change_mode
from prism_client.aio.building.mounts import mount_all
from prism_client.aio.building.packing import Owner, rewrite
from prism_client.aio.building.patterns import Patterns
from prism_client.aio.building.plan import make_plan, matches_platform, needs_platform
from prism_client.aio.building.tarballs import is_tarball, unpack
from prism_client.aio.options import SandboxOptions
from prism_client.aio.results import Output
from prism_contract.errors import PrismError
from prism_formats.archive.entry import END, Entry, Kind, encode, padding
from prism_formats.archive.parts import Part
from prism_formats.archive.reader import ArchiveReader
from prism_formats.dockerfile.parser import DockerfileError, parse
from tests.rigs.archives import hostile_xz


class Entries:
    """Collects the entries of an archive, with the contents of files."""

    def __init__(self, parts: list[Part]) -> None:
        self.found: dict[str, tuple[Entry, bytes]] = {}
        reader = ArchiveReader(self)
        for part in parts:
            reader.feed(part.data)
        assert reader.is_complete

    def begin(self, entry: Entry) -> None:
        self._name = os.fsdecode(entry.path.rstrip(b"/"))
        self.found[self._name] = (entry, b"")

    def write(self, data: memoryview) -> None:
        entry, content = self.found[self._name]
        self.found[self._name] = (entry, content + data)

    def end(self) -> None:
        pass


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name in ("a.py", "b.log", "src/c.py", "src/deep/d.log", "src/deep/keep.log", "out/e"):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
    (tmp_path / ".dockerignore").write_text("# logs\n**/*.log\n!src/deep/keep.log\nout\n")
    (tmp_path / "link").symlink_to("a.py")
    return tmp_path


def test_only_needed_stages_are_built() -> None:
    dockerfile = (
        "ARG V=1\nFROM a:$V AS base\nRUN x\nFROM base AS unused\nRUN y\nFROM base AS tool\n"
        "FROM b\nCOPY --from=tool /x /\nRUN --mount=from=2,target=/m z\nCOPY --from=c:1 /x /"
    )
    stages, _ = make_plan(parse(dockerfile), "", {"V": "2"})
    assert [(stage.image, stage.uses) for stage in stages] == [("a:2", 1), ("base", 2), ("b", 0)]
    stages, _ = make_plan(parse(dockerfile), "Unused", {})
    assert [stage.name for stage in stages] == ["base", "unused"]
    assert stages[0].arguments == {"V": "1"}
    for wrong in ("RUN x", "", "FROM a b", "FROM $NONE", "FROM a AS x\nCOPY --from=x a b"):
        with pytest.raises(DockerfileError):
            make_plan(parse(wrong), "", {})
    platforms = parse("FROM a AS base-arm64\nFROM b AS base-amd64\nFROM base-${TARGETARCH}")
    assert needs_platform(platforms)
    stages, _ = make_plan(platforms, "", {}, {"TARGETARCH": "amd64"})
    assert [stage.image for stage in stages] == ["b", "base-amd64"]


def test_dockerignore(root: Path) -> None:
    context = Context(root, root / "Dockerfile")
    (found,) = context.find(".")
    names = [source.name for source in context.walk(Source("", found.content))]
    assert " ".join(names) == ".dockerignore a.py link src src/c.py src/deep src/deep/keep.log"
    (root / "Dockerfile.dockerignore").write_text("src\n")
    assert Context(root, root / "Dockerfile").is_ignored("src/c.py")
    assert not Context(root, root / "Dockerfile").is_ignored("b.log")


def test_sources_stay_in_the_directory(root: Path) -> None:
    context = Context(root, root / "Dockerfile")
    assert [found.name for found in context.find("*.py")] == ["a.py"]
    assert context.find("/link") == [Source("link", (root / "a.py").resolve())]
    (root / "outside").symlink_to("/etc/passwd")
    (root / "up").symlink_to("../" * 20)
    assert context.find("../up/a.py") == [Source("a.py", (root / "a.py").resolve())]
    for wrong in ("outs*", "outside", "up/etc/passwd", "up/etc/*", "b.log", "src/../../x"):
        with pytest.raises(ClientError):
            context.find(wrong)


def test_nested_directories_have_a_limit(root: Path) -> None:
    (root / "deep" / "/".join("d" * 300)).mkdir(parents=True)
    context = Context(root, root / "Dockerfile")
    with pytest.raises(ClientError, match="more than 200 nested directories"):
        list(context.walk(Source("", root)))


def test_tar_files_cannot_fill_the_memory(tmp_path: Path) -> None:
    # Its name alone has 4 MiB. Compressed, the archive is a thousand times smaller.
    with tarfile.open(tmp_path / "name.tgz", "w:gz", format=tarfile.GNU_FORMAT) as archive:
        archive.addfile(tarfile.TarInfo("x" * (4 << 20)))
    with pytest.raises(ClientError, match="headers are too large"):
        is_tarball(tmp_path / "name.tgz")
    common = {f"key{number}": "x" for number in range(200)}
    with tarfile.open(tmp_path / "common.tar", "w", pax_headers=common) as archive:
        archive.addfile(tarfile.TarInfo("a"))
    with pytest.raises(ClientError, match="too many global PAX headers"):
        list(unpack(tmp_path / "common.tar"))


def test_many_headers_of_one_file_cannot_fill_the_memory(tmp_path: Path) -> None:
    """A file of 1.4 MB once needed 300 MB."""
    header = tarfile.TarInfo("././@LongLink")
    header.type = tarfile.GNUTYPE_LONGNAME
    header.size = 500_000
    with gzip.open(tmp_path / "long.tgz", "wb", 1) as file:
        for _ in range(300):
            file.write(header.tobuf(tarfile.GNU_FORMAT) + bytes(500_224))
    with pytest.raises(ClientError, match="headers are too large"):
        is_tarball(tmp_path / "long.tgz")
    header.size = 0
    (tmp_path / "nested.tar").write_bytes(header.tobuf(tarfile.GNU_FORMAT) * 1900)
    assert not is_tarball(tmp_path / "nested.tar")


def test_archives_cannot_ask_for_gigabytes_of_memory(tmp_path: Path) -> None:
    (tmp_path / "large.txz").write_bytes(hostile_xz())
    with pytest.raises(ClientError, match="Memory usage limit"):
        is_tarball(tmp_path / "large.txz")


def test_damaged_archive_has_an_error(root: Path) -> None:
    with tarfile.open(root / "x.tgz", "w:gz") as archive:
        for number in range(100):
            entry = tarfile.TarInfo(f"{number}")
            entry.size = 10_000
            archive.addfile(entry, io.BytesIO(os.urandom(10_000)))
    os.truncate(root / "x.tgz", 500_000)
    assert is_tarball(root / "x.tgz")
    with pytest.raises(ClientError, match="cannot be unpacked"):
        list(unpack(root / "x.tgz"))


def test_tar_files_are_unpacked_with_their_holes_and_links(root: Path) -> None:
    with (root / "sparse").open("wb") as file:
        file.seek(1 << 20)
        file.write(b"end")
    for form in ("gnu", "posix"):
        command = ["tar", "-cSJf", "x.txz", f"--format={form}", "sparse", "a.py", "link"]
        subprocess.run(command, cwd=root, check=True)
        found = Entries(list(unpack(root / "x.txz"))).found
        assert found["sparse"][1] == bytes(1 << 20) + b"end"
        assert found["a.py"][1] == b"a.py"
        assert found["link"][0].kind == Kind.SYMLINK
    assert not is_tarball(root / "a.py")
    with tarfile.open(root / "x.tbz", "w:bz2") as tar:
        tar.add(root / "a.py", "a.py")
    assert Entries(list(unpack(root / "x.tbz"))).found["a.py"][1] == b"a.py"


@pytest.mark.parametrize(
    "text", ["+x", "u=rwX,go=rX", "a-w,u+s", "g=u,o=", "go-rwx+X", "+t", "0750"]
)
def test_modes_change_as_with_chmod(tmp_path: Path, text: str) -> None:
    (tmp_path / "file").touch()
    for path in (tmp_path / "file", tmp_path):
        for mode in (0o600, 0o754):
            path.chmod(mode)
            subprocess.run(["chmod", text, path], check=True, umask=0)
            wanted = path.stat().st_mode & 0o7777
            path.chmod(0o700)
            assert change_mode(text, mode, is_directory=path.is_dir()) == wanted


@pytest.mark.parametrize("line", ["COPY --parents */c.py /", "WORKDIR $NAME"])
def test_a_cache_key_covers_the_directories_that_a_step_creates(root: Path, line: str) -> None:
    (step,) = parse(line)
    context = Context(root, root / "Dockerfile")
    before = next_key("", step, {}, {}, context, str)
    (root / "src").rename(root / "lib")
    variables = {"NAME": "lib"} if "$" in line else {}
    assert next_key("", step, {}, variables, context, str) != before


def test_a_download_with_an_empty_checksum_is_not_cached(root: Path) -> None:
    (step,) = parse("ADD --checksum=$NONE https://example.org/a /")
    with pytest.raises(ClientError, match="may have changed"):
        next_key("", step, {}, {}, Context(root, root / "Dockerfile"), str)


def test_a_platform_has_several_spellings() -> None:
    for wanted in ("linux/x86_64", "amd64", "Linux/AMD64/v2"):
        assert matches_platform(wanted, "linux/amd64")
    for wanted in ("linux/aarch64", "windows/amd64"):
        assert not matches_platform(wanted, "linux/amd64")


async def test_an_excluded_source_is_not_sent() -> None:
    sandbox = Mock()
    files = StageFiles(Mock(), sandbox, Mock(), Mock())
    await files.send_source(Source("a.key", b""), "/app/", Owner(), Patterns(["*.key"]))
    assert not sandbox.mock_calls


async def test_a_secret_is_never_written_into_a_cache_volume() -> None:
    mounts = ("secret,target=/a/key", "cache,target=/a", "cache,target=/ab")
    (step,) = parse(f"RUN --mount=type={' --mount=type='.join(mounts)} true")
    files = AsyncMock()
    caches = Mock(mount=AsyncMock(return_value={"/ab": False}))
    await mount_all(step, files, {}, {}, {"key": b""}, caches, AsyncExitStack())
    assert list(caches.mount.call_args.args[1]) == ["/ab"]
    assert files.method_calls[-1][0] == "send_source", "the cache hides the secret"


async def test_a_failed_mount_reports_its_own_error() -> None:
    (step,) = parse("RUN --mount=source=missing,target=/a true")
    files = AsyncMock()
    files.copy_to.side_effect = ClientError("no source")
    files.sandbox.files.remove.side_effect = ClientError("no target")
    with pytest.raises(ClientError, match="no source"):
        async with AsyncExitStack() as stack:
            await mount_all(step, files, {}, {}, {}, AsyncMock(), stack)


async def test_cache_volumes_are_limited_and_locked_in_one_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(f"{CacheVolumes.__module__}.list_volumes", AsyncMock(return_value=[]))
    monkeypatch.setattr(f"{CacheVolumes.__module__}.AsyncVolumes", lambda _: AsyncMock())
    files = AsyncMock()
    files.sandbox.id = "stage"
    files.sandbox.exec.return_value.exit_code = 0
    files.sandbox.start_exec.return_value.__aiter__.return_value = [Output("stdout", b"\n")]
    replace = AsyncMock()
    connection = Mock(call=AsyncMock(return_value=Mock(node_id="one")))
    wanted = {f"/{number}": {"sharing": "locked"} for number in range(9)}
    await CacheVolumes(connection, replace, print).mount(files, wanted, AsyncExitStack())
    volumes = replace.call_args.args[0]["volumes"]
    assert len(volumes) == 8
    locked = [f"{call.args[0][1]}:nocopy" for call in files.sandbox.start_exec.call_args_list]
    assert locked == [volumes[name] for name in sorted(volumes)]


_CREATED = (Mock(), Sandbox(), None)


class Builds:
    """Runs builds without a cluster, and caches the result of each step."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.files = AsyncMock()
        #: The references of the images that the builds have stored.
        self.stored: list[str] = []
        self.sandboxes: list[AsyncMock] = []
        self.options: SandboxOptions = {}
        self.has_room_for_cache = True
        monkeypatch.setattr(build, "SLOW_S", -1.0)
        monkeypatch.setattr(build, "StageFiles", self._open_files)
        monkeypatch.setattr(build, "AsyncSandbox", self._open_sandbox)
        monkeypatch.setattr(build, "create_sandbox", AsyncMock(return_value=_CREATED))
        monkeypatch.setattr(build, "wait_until", AsyncMock(return_value=Mock(image_digest="a")))
        images = [Mock(references=self.stored)]
        monkeypatch.setattr(build, "list_images", AsyncMock(return_value=(images, [])))

    def _open_files(
        self, _: object, sandbox: AsyncMock, context: Context, find_source: object
    ) -> AsyncMock:
        self.files.configure_mock(sandbox=sandbox, context=context, find_source=find_source)
        self.files.find_excluded.return_value = []
        return self.files

    def _open_sandbox(self, *_created: object) -> AsyncMock:
        sandbox = AsyncMock(id="stage")
        sandbox.__aenter__.return_value = sandbox
        self.sandboxes.append(sandbox)
        return sandbox

    async def _call(self, _: object, request: object, *_timeout_s: float) -> Mock:
        if isinstance(request, CommitSandboxRequest):
            if request.image != "built:1" and not self.has_room_for_cache:
                raise PrismError("the quota is used up", reason="QUOTA_EXCEEDED")
            self.stored.append(request.image)
        return Mock(config_json="{}")

    async def run(self, steps: str, on_output: Callable[[str], None] = print) -> None:
        (self.root / "Dockerfile").write_text(f"FROM base\n{steps}")
        connection = Mock(in_one_region=lambda: Mock(call=self._call))
        await build.build_image(
            connection, self.root, "built:1", {"on_output": on_output}, self.options
        )


@pytest.fixture
def builds(root: Path, monkeypatch: pytest.MonkeyPatch) -> Builds:
    return Builds(root, monkeypatch)


async def test_a_file_that_changes_during_a_build_is_not_cached_as_the_old_one(
    builds: Builds, root: Path
) -> None:
    def edit(output: str) -> None:
        if "COPY" in output:
            (root / "a.py").write_text("edited")

    await builds.run("COPY a.py /\nUSER 1", edit)
    assert builds.stored == ["built:1"]


async def test_a_cached_image_replaces_the_sandbox_of_a_stage(builds: Builds) -> None:
    await builds.run("COPY a.py /")
    await builds.run("COPY a.py /")
    assert builds.files.copy_to.call_count == 1
    assert [each.delete.call_count for each in builds.sandboxes] == [0, 1, 0]


async def test_a_step_runs_again_if_the_cluster_refuses_its_cached_image(
    builds: Builds, monkeypatch: pytest.MonkeyPatch
) -> None:
    await builds.run("COPY a.py /")
    monkeypatch.setattr(
        build, "create_sandbox", AsyncMock(side_effect=[_CREATED, PrismError("quota")])
    )
    await builds.run("COPY a.py /")
    assert builds.files.copy_to.call_count == 2


async def test_a_build_cannot_copy_from_the_system_of_a_node(builds: Builds) -> None:
    await builds.run("")
    with pytest.raises(ClientError, match="host is the system of each node"):
        await builds.files.find_source("host")


async def test_an_excluded_archive_is_not_unpacked(builds: Builds, root: Path) -> None:
    with tarfile.open(root / "keys.tar", "w") as archive:
        archive.add(root / "a.py", "key")
    await builds.run("ADD --exclude=keys.* *.tar /")
    builds.files.upload.assert_not_called()
    await builds.run("ADD *.tar /")
    builds.files.upload.assert_called_once()


def test_a_pipe_is_not_opened_as_an_archive(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    os.mkfifo(root / "pipe")
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", Mock(side_effect=AssertionError("this would block")))
        assert not is_tarball(root / "pipe")


@pytest.mark.parametrize("value", ["", "=true", "=True", "=T", "=1"])
async def test_a_required_secret_must_be_given(value: str) -> None:
    (step,) = parse(f"RUN --mount=type=secret,id=key,env=KEY,required{value} true")
    with pytest.raises(DockerfileError, match="the secret key is missing"):
        await mount_all(step, AsyncMock(), {}, {}, {}, AsyncMock(), AsyncExitStack())


async def test_a_secret_with_an_empty_variable_name_is_a_file() -> None:
    (step,) = parse("RUN --mount=type=secret,id=key,env=$NONE true")
    files = AsyncMock()
    await mount_all(step, files, {}, {}, {"key": b""}, AsyncMock(), AsyncExitStack())
    assert files.send_source.call_args.args[1] == "/run/secrets/key"


async def test_a_cache_for_another_owner_is_another_volume(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a new volume gets its owner, so the user could not write to the cache of root."""
    monkeypatch.setattr(f"{CacheVolumes.__module__}.list_volumes", AsyncMock(return_value=[]))
    monkeypatch.setattr(f"{CacheVolumes.__module__}.AsyncVolumes", lambda _: AsyncMock())
    files = AsyncMock()
    files.sandbox.id = "stage"
    replace = AsyncMock()
    caches = CacheVolumes(Mock(call=AsyncMock(return_value=Mock(node_id="one"))), replace, print)
    for options in ({}, {"uid": "1000"}, {"uid": "1000"}):
        await caches.mount(files, {"/cache": options}, AsyncExitStack())
    of_root, first, second = (call.args[0]["volumes"] for call in replace.call_args_list)
    assert of_root != first
    assert first == second


async def test_a_build_goes_on_if_its_cache_cannot_be_stored(builds: Builds) -> None:
    builds.has_room_for_cache = False
    await builds.run("COPY a.py /")
    assert builds.stored == ["built:1"]


async def test_a_step_runs_again_with_other_variables_of_the_sandbox(builds: Builds) -> None:
    for version in "112":
        builds.options = {"env": {"VERSION": version}}
        await builds.run("COPY a.py /")
    assert builds.files.copy_to.call_count == 2


@pytest.mark.parametrize("rest", ["FROM first\nCOPY a.py /", "FROM base\nCOPY --from=1 /a /"])
async def test_a_stage_that_needs_an_uncached_stage_is_not_cached(
    builds: Builds, monkeypatch: pytest.MonkeyPatch, rest: str
) -> None:
    monkeypatch.setattr("prism_client.aio.building.stage.download", Mock())
    await builds.run(f"FROM base AS first\nADD https://example.org/a /a\n{rest}")
    assert builds.stored == ["built:1"]


async def test_a_command_with_a_cache_keeps_the_volumes_of_the_build(
    builds: Builds, monkeypatch: pytest.MonkeyPatch
) -> None:
    caches = Mock()
    fork = Mock()
    monkeypatch.setattr(build, "CacheVolumes", caches)
    monkeypatch.setattr(build, "fork_sandbox", fork)
    monkeypatch.setattr(build, "start_all", AsyncMock(return_value=[None]))
    builds.options = {"volumes": {"data": "/data"}}
    await builds.run("")
    monkeypatch.setattr(build, "AsyncSandbox", Mock(return_value=AsyncMock()))
    replace = caches.call_args.args[1]
    await replace({"volumes": {"cache": "/cache"}})
    assert {each.path for each in fork.call_args.args[2].spec.volumes} == {"/data", "/cache"}


class Caches:
    """Mounts a cache without a cluster."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.volumes: list[Volume] = []
        self.sandbox = AsyncMock(id="stage")
        self.sandbox.exec.return_value = Mock(exit_code=0, stdout="")
        self.replace = AsyncMock()
        service = Mock(create=self._create)
        listed = AsyncMock(return_value=self.volumes)
        monkeypatch.setattr(f"{CacheVolumes.__module__}.list_volumes", listed)
        monkeypatch.setattr(f"{CacheVolumes.__module__}.AsyncVolumes", lambda _: service)

    async def _create(self, name: str, **_: object) -> None:
        self.volumes.append(Volume(name=name))

    async def mount(self, **options: str) -> dict[str, bool]:
        connection = Mock(call=AsyncMock(return_value=Mock(node_id="one")))
        caches = CacheVolumes(connection, self.replace, print)
        return await caches.mount(Mock(sandbox=self.sandbox), {"/c": options}, AsyncExitStack())


async def test_a_cache_is_new_until_a_sandbox_has_mounted_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    caches = Caches(monkeypatch)
    caches.replace.side_effect = [PrismError("the node is full"), None, None]
    assert await caches.mount(uid="1000") == {}
    assert await caches.mount(uid="1000") == {"/c": True}
    caches.volumes[0].node_id = "one"
    assert await caches.mount(uid="1000") == {"/c": False}


async def test_an_error_of_flock_does_not_count_as_the_lock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    caches = Caches(monkeypatch)
    said = Output("stderr", b"flock: No locks available\n")
    caches.sandbox.start_exec.return_value.__aiter__.return_value = [said]
    with pytest.raises(PrismError, match="cannot be locked: flock: No locks"):
        await caches.mount(sharing="locked")


async def test_a_full_cache_is_emptied_even_with_too_many_files_to_list(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    caches = Caches(monkeypatch)
    await caches.mount()
    caches.sandbox.exec.return_value.stdout = "/dev/loop0 100 95 5 95% /c"
    caches.sandbox.files.list.side_effect = PrismError("too many", reason="TOO_MANY_FILES")
    await caches.mount()
    assert caches.sandbox.exec.call_args.args[0] == ["rm", "-rf", "/c"]


@pytest.mark.parametrize("exception", ["", "!README.md"])
def test_an_ignored_directory_need_not_be_readable(
    root: Path, monkeypatch: pytest.MonkeyPatch, exception: str
) -> None:
    def list_directory(path: Path) -> object:
        if path.name == "out":
            raise PermissionError(path)
        return os.scandir(path)

    monkeypatch.setattr(
        "prism_client.aio.building.context.os",
        SimpleNamespace(**vars(os) | {"scandir": list_directory}),
    )
    (root / ".dockerignore").write_text(f"out\n{exception}")
    context = Context(root, root / "Dockerfile")
    assert "out" not in [each.name for each in context.walk(Source("", root))]
    assert "out" not in [each.name for each in context.find("*")]
    (root / ".dockerignore").unlink()
    with pytest.raises(PermissionError):
        list(Context(root, root / "Dockerfile").walk(Source("", root)))


def test_dockerignore_can_have_comments_in_another_encoding(root: Path) -> None:
    (root / ".dockerignore").write_text("# Schlüssel\n*.key\n", encoding="latin-1")
    assert Context(root, root / "Dockerfile").is_ignored("a.key")


def test_the_part_that_parents_leaves_out_can_go_up() -> None:
    assert path_with_parents("out/../src/./deep/d.log", "src/deep/d.log") == "deep/d.log"


@pytest.mark.parametrize("rest", [b"x" * 2048, b"name"], ids=["invalid", "truncated"])
def test_a_damaged_header_is_not_the_end_of_an_archive(tmp_path: Path, rest: bytes) -> None:
    (tmp_path / "x.tar").write_bytes(tarfile.TarInfo("a").tobuf() + rest)
    with pytest.raises(ClientError, match="cannot be unpacked"):
        list(unpack(tmp_path / "x.tar"))


def test_unpacked_files_keep_their_capabilities(tmp_path: Path) -> None:
    value = b"\x01\0\0\x02\xff\n" + bytes(14)
    entry = tarfile.TarInfo("ping")
    text = value.decode(errors="surrogateescape")
    entry.pax_headers = {"SCHILY.xattr.security.capability": text}
    (tmp_path / "x.tar").write_bytes(entry.tobuf())
    found, _ = Entries(list(unpack(tmp_path / "x.tar"))).found["ping"]
    assert found.attributes == {b"security.capability": value}


async def test_a_download_without_a_name_needs_one_in_the_destination(builds: Builds) -> None:
    builds.files.place.return_value = ("/tmp", "")
    with pytest.raises(DockerfileError, match="has no file name"):
        await builds.run("ADD https://example.org/ /tmp")


async def test_a_secret_with_an_empty_id_is_named_after_its_target() -> None:
    (step,) = parse("RUN --mount=type=secret,id=$NONE,target=/key true")
    files = AsyncMock()
    await mount_all(step, files, {}, {}, {"key": b""}, AsyncMock(), AsyncExitStack())
    files.send_source.assert_called_once()


async def test_the_first_files_of_a_cache_keep_their_owners() -> None:
    (step,) = parse("RUN --mount=type=cache,from=base,target=/a true")
    files = AsyncMock()
    caches = Mock(mount=AsyncMock(return_value={"/a": True}))
    await mount_all(step, files, {}, {}, {}, caches, AsyncExitStack())
    assert files.copy_to.call_args.kwargs == {"is_owned": False}


@pytest.mark.parametrize(("pattern", "names"), [("*.key", []), ("*.txt", ["b.txt"])])
async def test_a_file_of_a_stage_is_excluded_by_its_old_name(
    monkeypatch: pytest.MonkeyPatch, pattern: str, names: list[str]
) -> None:
    async def stat(path: str) -> Mock:
        return Mock(type="file" if "." in path else "directory")

    found: list[str] = []

    async def upload(_: str, read: Callable[[], list[Part]], _runner: object) -> None:
        found.extend(Entries(list(read())).found)

    archive = [Part(tarfile.TarInfo("b.txt").tobuf() + bytes(1024))]
    monkeypatch.setattr(f"{StageFiles.__module__}.receive", Mock(return_value=archive))
    sandbox = Mock(id="stage", files=Mock(stat=stat))
    files = StageFiles(Mock(), sandbox, Mock(), AsyncMock(return_value=sandbox))
    monkeypatch.setattr(files, "upload", upload)
    await files.copy_to(Mock(), ["/a.key"], "/b.txt", Owner(), "base", exclude=Patterns([pattern]))
    assert found == names


@pytest.mark.parametrize("size", [0, 5, 3_000_000])
def test_an_excluded_file_passes_its_data_on_to_its_other_hard_links(size: int) -> None:
    data = os.urandom(size)
    archive = b""
    for name, content in ((b"./x1", b"before"), (b"./x2", data), (b"./x3", b"after")):
        entry = Entry(name, Kind.FILE, 0o640, size=len(content))
        archive += encode(entry) + content + padding(len(content))
    for name in (b"./x4", b"./a", b"./b"):
        archive += encode(Entry(name, Kind.HARD_LINK, target=b"./x2"))
    parts = rewrite([Part(archive), Part(END)], Owner(7, 8), exclude=Patterns(["x*"]))
    (file, content), (link, _) = Entries(list(parts)).found.values()
    assert content == data
    assert file == Entry(b"./a", Kind.FILE, 0o640, 7, 8, size=size, type_flag=file.type_flag)
    assert link.kind is Kind.HARD_LINK
    assert link.target == file.path
