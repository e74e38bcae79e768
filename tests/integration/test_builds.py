"""Images that prismctl builds from Dockerfiles, on a real cluster."""

import asyncio
import json
import re
import tarfile
import tempfile
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from prism_client import AsyncPrism, BuildError
from prism_client.aio.building import build
from prism_formats.dockerfile.parser import DockerfileError
from prism_gateway.e2b.templates.labels import Details
from prism_gateway.e2b.templates.recipes import make_recipe
from tests import needs
from tests.integration.building import run_build
from tests.rigs import saved_images
from tests.rigs.cluster import Cluster
from tests.rigs.programs import run_program
from tests.rigs.shared import Project
from tests.rigs.waiting import until_result

pytestmark = needs.sandboxes
_DOCKERFILE = """
ARG BASE=none
FROM $BASE AS base
ENV DIRECTORY=/out
RUN mkdir $DIRECTORY && echo base > $DIRECTORY/base

FROM base AS made
ARG WORD
WORKDIR /work
COPY --chown=app:50 . files/
RUN --mount=type=secret,id=key <<EOF
    cat /run/secrets/key > /dev/null
    echo $WORD > /out/word
EOF
RUN --mount=type=cache,target=/cache echo 1 > /cache/x
RUN cat /cache/x; stat -c '%u:%g' files/a.txt

FROM base AS app
COPY --from=made /out/w* /work/files /new/
COPY --from=made --chown=app /out/word /owned
USER app
RUN test ! -e /out/word && ls /new /cache; id -u
ENTRYPOINT ["cat"]
CMD ["/new/word"]

FROM scratch AS tiny
COPY --from=made /out/ /bin/busybox /
CMD ["/busybox"]
"""


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / ".dockerignore").write_text("Dockerfile\n.dockerignore\n")
    (tmp_path / "a.txt").write_text("a")
    return tmp_path


async def test_stages_run_in_sandboxes_and_become_an_image(
    prism: AsyncPrism, directory: Path
) -> None:
    args = {"BASE": "busybox:1", "WORD": "hello"}
    options = {"args": args, "secrets": {"key": b"1"}, "target": "app"}
    lines = await run_build(prism, directory, _DOCKERFILE, **options)
    assert "1000:50" in lines
    assert lines[lines.index("/new:") :][:3] == ["/new:", "a.txt", "word"]
    assert "1000" in lines
    async with prism.create("built:1", start_command=True) as sandbox:
        assert (await (await sandbox.attach("main")).wait()).stdout == "hello\n"
        assert (await sandbox.exec("stat -c %u /owned /new/word")).stdout == "1000\n0\n"
        assert (await sandbox.exec("ls /run/secrets /cache")).exit_code
    assert {each.state for each in await prism.sandboxes()} <= {"DELETING"}


async def test_prismctl_shows_the_output_and_builds_one_stage(
    project: Project, prism: AsyncPrism, directory: Path
) -> None:
    (directory / "Dockerfile").write_text(_DOCKERFILE)
    arguments = (
        "image",
        "build",
        str(directory),
        "-t",
        "tiny:1",
        "--target",
        "tiny",
        "--build-arg",
        "BASE=busybox:1",
        "--build-arg",
        "WORD=x",
        "--secret",
        "id=key,env=HOME",
        "-o",
        "json",
    )
    done = project.prismctl(*arguments)
    assert json.loads(done.stdout)["references"][0].endswith("/tiny:1")
    assert "[3/6] COPY --chown=app:50 . files/" in done.stderr
    async with prism.create("tiny:1") as sandbox:
        assert (await sandbox.exec(["/busybox", "ls", "/"])).stdout.startswith("base\nbusybox\n")


async def test_failed_build_names_the_line_and_leaves_no_sandbox(
    prism: AsyncPrism, directory: Path, slack: int
) -> None:
    failing = {
        "RUN apt-get install x": "ended with status 127; this build has no network$",
        "RUN --network=none apt-get install x": "line 2: RUN: the command ended with status 127$",
        "RUN echo Could not resolve host: x; exit 3": "status 3; this build has no network$",
        "COPY none /": "line 2: COPY: 'none' is not in the build's directory",
        "RUN --mount=type=secret,id=no,required true": "the secret no is missing",
        "COPY --chmod=999 . /": "line 2: COPY: --chmod: '999' is not a mode",
        "FROM busybox:1 AS a\nONBUILD COPY --from=0 x /\nFROM a": "cannot use the stage 0",
        "ADD http://127.0.0.1/x /": "the build may not connect to '127.0.0.1'",
    }
    for instruction, message in failing.items():
        with pytest.raises((BuildError, DockerfileError), match=message):
            await run_build(prism, directory, f"FROM busybox:1\n{instruction}\n")
    with pytest.raises(BuildError, match="line 1: FROM: host is the system of each node"):
        await run_build(prism, directory, "FROM host\n")
    slow = "FROM busybox:1\nRUN echo why; sleep 60\n"
    with pytest.raises(BuildError, match="line 2: RUN: the command took longer than") as failed:
        await run_build(prism, directory, slow, run_timeout=slack)
    assert failed.value.output == "why\n"
    assert failed.value.origin == "sandbox"
    assert {each.state for each in await prism.sandboxes()} <= {"DELETING"}


@pytest.mark.parametrize(
    "options",
    [
        {"on_node_loss": "reschedule"},
        {"on_node_loss": "restore", "history": "1h"},
        {"on_preemption": "requeue", "priority": "batch"},
    ],
)
async def test_a_stage_never_starts_again_without_its_files(
    prism: AsyncPrism, directory: Path, options: dict[str, str]
) -> None:
    with pytest.raises(BuildError, match="leave out on_node_loss"):
        await run_build(prism, directory, "FROM busybox:1", **options)
    assert {each.state for each in await prism.sandboxes()} <= {"DELETING"}


async def test_renamed_directories_and_holes_pass_through_stages(
    prism: AsyncPrism, directory: Path
) -> None:
    dockerfile = """
FROM busybox:1 AS first
RUN mkdir -p /a/b && echo 1 | dd of=/a/b/holes bs=1 seek=3000000
FROM first AS second
RUN mv /a /c
FROM second
COPY --from=second /c /d
"""
    await run_build(prism, directory, dockerfile)
    async with prism.create("built:1") as sandbox:
        found = await sandbox.exec("ls -d /?; cat /?/b/holes | wc -c; tail -qc 2 /?/b/holes")
    assert found.stdout.split() == ["/c", "/d", "6000004", "1", "1"]


async def test_mounts_are_there_only_during_the_command(prism: AsyncPrism, directory: Path) -> None:
    dockerfile = """
FROM busybox:1
WORKDIR /app
RUN echo old > a.txt
RUN --mount=source=a.txt,target=a.txt cat a.txt && echo changed > a.txt
RUN --mount=target=. --mount=type=tmpfs,target=/home ls /app /home
COPY a.txt copied.txt
RUN --mount=type=cache,target=/home/app --mount=type=cache,id=x,target=/new echo 1 > /home/app/x
RUN --mount=type=cache,target=/home/app cat /home/app/x
RUN test ! -e /new && test ! -e /home/app/x && echo 2 > /home/app/kept
FROM scratch
COPY --from=0 / /
"""
    assert await run_build(prism, directory, dockerfile) == [
        "a",
        "/app:",
        "a.txt",
        "",
        "/home:",
        "1",
    ]
    async with prism.create("built:1") as sandbox:
        found = await sandbox.exec("cat /app/a.txt /app/copied.txt /home/app/kept; ls -a /")
    assert found.stdout.startswith("old\na2\n")
    assert ".prism-build" not in found.stdout


async def test_files_are_excluded_and_keep_their_directories(
    prism: AsyncPrism, directory: Path
) -> None:
    for path in ("src/one/package.json", "src/one/main.js", "src/two/deep/package.json", "b.txt"):
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).touch()
    dockerfile = """
FROM busybox:1 AS files
COPY --parents **/package.json /all/
COPY --parents src/./one b.txt /some
COPY --exclude=**/*.json --exclude=two src *.txt /rest/
COPY --exclude=a.* *.txt /text/
FROM busybox:1
COPY --from=files --exclude=*.txt --parents /some/./one /rest /out/
RUN find /out -type f | sort
COPY --from=files /all /text /out2/
RUN find /out2 -type f | sort
"""
    assert await run_build(prism, directory, dockerfile) == [
        "/out/one/main.js",
        "/out/one/package.json",
        "/out/rest/one/main.js",
        "/out2/b.txt",
        "/out2/src/one/package.json",
        "/out2/src/two/deep/package.json",
    ]


async def test_options_of_newer_versions_of_docker(prism: AsyncPrism, directory: Path) -> None:
    with tarfile.open(directory / "a.tar", "w") as archive:
        archive.add(directory / "a.txt", "a.txt")
    (directory / "a.txt").chmod(0o644)
    dockerfile = """
FROM busybox:1
ADD --unpack=false a.tar /new/
COPY --chmod=u+x,o= --chown=none a.txt /new/
RUN --mount=type=secret,id=key,env=KEY <<- EOF
\t#!/bin/sh -e
\tstat -c '%n %a' /new/a.txt && ls /new && echo $KEY
\tEOF
"""
    assert await run_build(prism, directory, dockerfile, secrets={"key": b"1"}) == [
        "Warning: 'none' is not in /etc/passwd, so the files belong to root",
        "/new/a.txt 740",
        "a.tar",
        "a.txt",
        "1",
    ]
    async with prism.create("built:1") as sandbox:  # the build has hidden it only from itself
        assert await sandbox.files.exists("/workspace")


async def test_caches_keep_their_files_for_later_builds(
    prism: AsyncPrism, project: Project, directory: Path
) -> None:
    async def run(sharing: str, command: str) -> list[str]:
        dockerfile = (
            "FROM flock:1\n"
            f"RUN --mount=type=cache,target=/root/.cache/x,sharing={sharing} {command}\n"
            "RUN test ! -e /root/.cache/x\n"
        )
        own = Path(tempfile.mkdtemp(dir=directory))
        return await run_build(prism, own, dockerfile, cache=False)

    # Without `flock` in the image, a command with `locked` would get an empty cache of its own.
    libraries = re.findall(r"/\S+", run_program("ldd", "/bin/flock").stdout)
    with tarfile.open(directory / "flock.tar", "w", dereference=True) as tar:
        for path in ("/bin/flock", *libraries):
            tar.add(path)
    (directory / "Dockerfile").write_text("FROM busybox:1\nADD flock.tar /\n")
    await prism.build(directory, "flock:1")
    await run("shared", "echo kept > /root/.cache/x/a")
    assert await run("shared", "cat /root/.cache/x/a") == ["kept"]
    # With `locked`, one command waits for the other, so each finds no trace of the other.
    alone = "cd /root/.cache/x && test -e a && mkdir busy && sleep 0.3 && rmdir busy"
    await asyncio.gather(run("locked", alone), run("locked", alone))
    # The sandboxes of the builds are still being deleted.
    await until_result(prism.volumes.list, lambda found: not any(each.sandboxes for each in found))
    caches = await prism.volumes.list()
    assert caches
    assert all(each.used_bytes for each in caches)
    pruned = project.prismctl("image", "prune")
    assert {each.name for each in caches} <= set(pruned.stdout.split()), pruned.stderr
    assert await prism.volumes.list() == []


@pytest.fixture
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A cluster with busybox:1, whose agent a test may kill."""
    directory = tmp_path_factory.mktemp("cluster")
    async with Cluster(directory, agents=["one"]) as made:
        made.run(f"image import {saved_images.archive(directory, 'busybox')} busybox:1")
        yield made


async def test_build_survives_a_restart_of_the_agent_and_a_lost_one_leaves_nothing(
    cluster: Cluster, directory: Path, slack: int
) -> None:
    prism = cluster.prism
    node = cluster.agents["one"]
    (directory / "Dockerfile").write_text(
        "FROM busybox:1\nRUN echo begun; until [ -e /go ]; do sleep 0.05; done; echo ended\n"
    )
    output: list[str] = []
    begun = asyncio.Event()

    def show(text: str) -> None:
        output.append(text)
        if text.startswith("begun"):
            begun.set()

    async def build_it(timeout_s: float) -> None:
        async with AsyncPrism(cluster.nodes[0].api, request_timeout=timeout_s) as client:
            await client.build(directory, "killed:1", on_output=show, cache=False)

    building = asyncio.get_running_loop().create_task(build_it(60))
    await begun.wait()
    await node.kill()
    await node.start()
    (sandbox,) = [each for each in await prism.sandboxes() if each.state != "DELETING"]
    await (await prism.connect(sandbox.id)).files.write("/go", "")
    await building
    assert "\nbegun\nended\n" in "".join(output)

    begun.clear()
    building = asyncio.get_running_loop().create_task(build_it(slack))
    await asyncio.wait_for(begun.wait(), 20)
    await node.kill()
    with pytest.raises(BuildError, match="line 2: RUN: ") as failed:
        await building
    assert failed.value.origin == "cluster"  # otherwise a rollout would score it
    await node.start()
    await until_result(prism.sandboxes, lambda found: not found)


async def test_slow_instructions_are_skipped_until_something_changes(
    prism: AsyncPrism,
    project: Project,
    directory: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(build, "SLOW_S", 0.0)

    dockerfile = (
        "FROM busybox:1 AS one\nRUN echo ran-1 && echo 1 > /one\n"
        "FROM busybox:1\nCOPY --from=one /one /\nRUN echo ran-2\nCOPY a.txt /\n"
        "RUN cat /one /a.txt\n"
    )
    run = partial(run_build, prism, directory, dockerfile)
    assert await run() == ["ran-1", "ran-2", "1", "a"]
    assert await run() == []
    (directory / "a.txt").write_text("b\n")
    assert await run() == ["1", "b"]
    async with prism.create("built:1") as sandbox:
        assert (await sandbox.exec("cat /one /a.txt")).stdout == "1\nb\n"
    pruned = project.prismctl("image", "prune")
    assert pruned.stdout.count("localhost/prism/build-cache:") > 2, pruned.stderr
    assert await run() == ["ran-1", "ran-2", "1", "b"]


async def test_no_cached_image_lacks_the_uploads_of_an_e2b_template(
    prism: AsyncPrism, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files_hash = "ab" * 32
    (directory / ".env").write_text("dot\n")
    with tarfile.open(directory / files_hash, "w:gz") as tar:
        for name in (".env", "a.txt"):
            tar.add(directory / name, name)
    monkeypatch.setattr(build, "SLOW_S", 0.0)
    # The second build shares the upload with the first one, but not the copy from there.
    for target in ("/first", "/second"):
        step = {"type": "COPY", "args": ["*", target, "0"], "filesHash": files_hash}
        recipe = make_recipe("busybox:1", {"steps": [step]}, Details())
        await run_build(prism, directory, recipe.dockerfile)
    async with prism.create("built:1") as sandbox:
        assert (await sandbox.exec("cat /second/.env /second/a.txt")).stdout == "dot\na"


async def test_a_stage_has_the_files_and_the_settings_of_one_image_though_it_is_replaced(
    prism: AsyncPrism, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def build_base(version: str) -> None:
        text = f"FROM busybox:1\nENV VERSION={version}\nRUN echo {version} > /version"
        (directory / "base").write_text(text)
        await prism.build(directory, "replaced:1", dockerfile=directory / "base")

    versions = ["new"]
    create = build.create_sandbox

    async def create_and_replace(connection: Any, image: str, options: Any) -> Any:
        created = await create(connection, image, options)
        if "replaced" in image and versions:
            await build_base(versions.pop())
        return created

    await build_base("old")
    monkeypatch.setattr(build, "create_sandbox", create_and_replace)
    dockerfile = "FROM replaced:1\nRUN echo $VERSION $(cat /version)"
    assert await run_build(prism, directory, dockerfile) == ["old old"]
