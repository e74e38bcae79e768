"""Services of a compose file on a real cluster."""

import os
from pathlib import Path

import pytest

from prism_client import AsyncPrism, ClientError
from prism_client.compose.model import ComposeError
from tests import needs
from tests.rigs.shared import Project

pytestmark = needs.networks
_COMPOSE = """
name: shop
x-small: &small {mem_limit: 128m}
volumes: {data: }
services:
  web:
    <<: *small
    build: {context: ., args: {WORD: built}}
    depends_on:
      db: {condition: service_healthy}
      setup: {condition: service_completed_successfully}
    ports: ["8080:80"]
    healthcheck: {disable: true}
  db:
    <<: *small
    image: busybox:1
    command: [sh, -c, "sleep 0.2; while :; do nc -l -p 5432 < /etc/rows; done"]
    volumes: ["./rows:/etc/rows:ro", "data:/data"]
    healthcheck: {test: "busybox netstat -ltn | grep :5432", interval: 5s}
  setup:
    <<: *small
    image: busybox:1
    command: "true"
"""
_DOCKERFILE = """
FROM busybox:1
ARG WORD
RUN echo $WORD > /word
HEALTHCHECK CMD false
ENTRYPOINT ["sh", "-c"]
CMD ["nc db 5432 < /dev/null > /answer; sleep 1000"]
"""


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "compose.yaml").write_text(_COMPOSE)
    (tmp_path / "Dockerfile").write_text(_DOCKERFILE)
    (tmp_path / "rows").write_text("a row")
    return tmp_path


async def test_services_start_in_order_and_reach_each_other_by_name(
    prism: AsyncPrism, directory: Path
) -> None:
    if needs.root.missing:  # such a node has no volumes
        text = _COMPOSE.replace("volumes: {data: }", "").replace(', "data:/data"', "")
        (directory / "compose.yaml").write_text(text)
    async with prism.compose(directory, labels={"team": "search"}) as services:
        assert list(services) == ["db", "setup", "web"]
        result = await services["web"].exec("until grep row /answer; do sleep 0.1; done; cat /word")
        assert result.stdout == "a row\nbuilt\n"
        await services["db"].exec("mkdir -p /data; echo kept > /data/file", check=True)
        labels = {"compose": "shop", "compose-service": "web", "team": "search"}
        assert [each.name for each in await prism.sandboxes(labels=labels)] == ["shop-web"]
    assert {each.state for each in await prism.sandboxes()} <= {"DELETING"}
    if needs.root.is_met:
        async with prism.compose(directory) as services:
            assert (await services["db"].exec("cat /data/file")).stdout == "kept\n"


async def test_mounts_secrets_and_networks_are_those_of_docker(
    prism: AsyncPrism, tmp_path: Path
) -> None:
    files = {
        "Dockerfile": "FROM busybox:1\nRUN mkdir -p /app/lib /seed && "
        "echo image | tee /app/hidden /app/lib/a /seed/a",
        "src/main": "main\n",
        "src/lib/local": "",
        "key": "key\n",
        "compose.yaml": """
            name: tiers
            x-small: &small {image: "busybox:1", mem_limit: 128m, command: sleep 1000}
            volumes: {seed: }
            networks: {front: , back: }
            secrets: {key: {file: key}}
            configs: {text: {content: config}}
            services:
              app:
                <<: *small
                image: localhost/tiers
                build: .
                volumes: ["./src:/app:ro", /app/lib, "seed:/seed"]
                secrets: [key]
                configs: [text]
                networks: [front, back]
              db:
                <<: *small
                networks: [back]
                command: sh -c 'while echo row | nc -l -p 1; do :; done'
              proxy: {<<: *small, networks: [front]}
        """,
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "key").chmod(0o600)
    async with prism.compose(tmp_path) as services:
        app = services["app"]
        shown = await app.exec("ls /app /app/lib; cat /seed/a /run/secrets/key /text", user="app")
        assert shown.stdout.split() == [
            "/app:",
            "lib",
            "main",
            "/app/lib:",
            "a",
            "image",
            "key",
            "config",
        ]
        for path in ("/app/main", "/app/new", "/run/secrets/key"):
            assert "Read-only file system" in (await app.exec(f"echo > {path}")).stderr
        await app.exec("touch /app/lib/new", check=True)
        await app.exec(
            "until nc db 1 < /dev/null | grep row; do sleep 0.1; done", timeout=30, check=True
        )
        assert "bad address" in (await services["proxy"].exec("nc db 1")).stderr


async def test_nothing_remains_if_a_service_fails(prism: AsyncPrism, directory: Path) -> None:
    broken = _COMPOSE.replace('"true"', "sh -c 'echo no licence; exit 3'")
    (directory / "compose.yaml").write_text(broken)
    with pytest.raises(ClientError, match=r"services.setup: .* status 3: no licence"):
        async with prism.compose(directory):
            pass
    assert {each.state for each in await prism.sandboxes()} <= {"DELETING"}


async def test_prismctl_creates_the_services_and_says_how_to_reach_them(
    project: Project, directory: Path
) -> None:
    create = ("sandbox", "create", "--compose", str(directory), "stall")
    done = project.prismctl(*create)
    assert done.stdout.split() == ["stall-db", "stall-setup", "stall-web"], done.stderr
    assert "prismctl sandbox forward stall-web 8080:80" in done.stderr
    project.prismctl("sandbox", "rm", "-l", "compose=stall")
    refused = project.prismctl(*create, "--memory", "1Gi", status=2)
    assert "cannot be combined with --compose" in refused.stderr


async def test_the_command_of_a_service_has_its_policies(prism: AsyncPrism, tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(
        """
        x-all: &all {image: "busybox:1", mem_limit: 64m, network_mode: none}
        services:
          retried:
            <<: *all
            restart: on-failure:5
            command: [sh, -c, "echo run >> /runs; [ $$(wc -l < /runs) = 2 ]"]
          waiting:
            <<: *all
            depends_on: {retried: {condition: service_completed_successfully}}
            stdin_open: true
            command: cat
          again:
            <<: *all
            restart: always
            tty: true
            pull_policy: never
            command: [sh, -c, "[ -t 1 ] && echo terminal >> /runs"]
            healthcheck: {test: "[ $$(wc -l < /runs) -ge 2 ]", interval: 1s, retries: 60}
        """
    )
    async with prism.compose(tmp_path) as services:
        assert await services["retried"].files.read_bytes("/runs") == b"run\n" * 2
        assert [each.is_running for each in await services["waiting"].execs()] == [True]
    for key, value in (("platform", "linux/s390x"), ("pull_policy", "never")):
        image = "busybox:1" if key == "platform" else "localhost/missing:1"
        text = f"services: {{a: {{image: '{image}', {key}: {value}}}}}"
        (tmp_path / "compose.yaml").write_text(text)
        with pytest.raises(ComposeError, match=f"services.a.{key}: "):
            async with prism.compose(tmp_path):
                pass


async def test_changes_in_bind_mounts_return_at_the_end_of_the_block(
    prism: AsyncPrism, tmp_path: Path
) -> None:
    (tmp_path / "log").write_text("start\n")
    (tmp_path / "compose.yaml").write_text(
        """
        services:
          app:
            image: busybox:1
            mem_limit: 64m
            restart: always
            command: sleep 1000
            volumes: ["./data:/data", "./log:/log"]
        """
    )
    async with prism.compose(tmp_path) as services:
        await services["app"].exec("echo row > /data/db; echo first >> /log", check=True)
    assert (tmp_path / "data/db").read_text() == "row\n"
    assert (tmp_path / "log").read_text() == "start\nfirst\n"

    async def change_both_sides() -> None:
        async with prism.compose(tmp_path, name="conflict") as services:
            await services["app"].exec("cat /data/db >> /log", check=True)
            (tmp_path / "log").write_text("host\n")

    with pytest.raises(ClientError, match="both sides have changed it"):
        await change_both_sides()
    assert (tmp_path / "log").read_text() == "host\n"
    (copy,) = [each for each in os.listdir(tmp_path) if each.startswith("log.conflict-")]
    assert (tmp_path / copy).read_text() == "start\nfirst\nrow\n"
    (kept,) = await prism.sandboxes(labels={"compose": "conflict"})
    assert kept.state == "STOPPED"


async def test_a_change_that_another_service_has_missed_is_an_error(
    prism: AsyncPrism, tmp_path: Path
) -> None:
    (tmp_path / "static").mkdir()
    (tmp_path / "static/page").write_text("old\n")
    (tmp_path / "compose.yaml").write_text(
        """
        services:
          app: {image: "busybox:1", mem_limit: 64m, command: sleep 1000, volumes: [".:/app"]}
          web:
            image: busybox:1
            mem_limit: 64m
            command: sleep 1000
            volumes: ["./static:/static:ro"]
        """
    )

    async def run(script: str) -> None:
        async with prism.compose(tmp_path, name="missed") as services:
            await services["app"].exec(f"cd /app; {script}", check=True)

    await run("touch log; chown -R 7 .; mkdir static/__pycache__; touch static/__pycache__/a")
    with pytest.raises(ClientError, match=r"web has its own copy .* not seen .*static/page"):
        await run("echo new > static/page")
    assert (tmp_path / "static/page").read_text() == "new\n"


async def test_a_service_stays_hardened_after_a_stop_a_restore_and_in_a_fork(
    prism: AsyncPrism, tmp_path: Path
) -> None:
    (tmp_path / "key").write_text("key")
    (tmp_path / "compose.yaml").write_text("""
        secrets: {key: {file: ./key}}
        services:
          app:
            image: busybox:1
            # It needs more than the default grace period to end.
            command: [sh, -c, "trap 'sleep 6; touch /data/clean; exit' TERM; touch /run/up;
              while :; do sleep 0.1; done"]
            read_only: true
            tmpfs: [/run]
            volumes: [/data]
            cap_drop: [ALL]
            stop_grace_period: 2m
            secrets: [{source: key, uid: "7", gid: "9", mode: 0400}]
    """)
    script = (
        "busybox stat -c '%a %u %g' /run/secrets/key; cat /run/secrets/key || echo denied; "
        "touch /file || echo read-only; grep CapEff /proc/self/status | cut -f2"
    )
    expected = "400 7 9\ndenied\nread-only\n0000000000000000\n"
    async with prism.compose(tmp_path) as services:
        app = services["app"]
        assert (await app.exec(script)).stdout == expected
        assert (await app.exec("cat /run/secrets/key", user="7")).stdout == "key"
        await app.exec("until test -e /run/up; do sleep 0.1; done", check=True)
        await app.restart()
        assert (await app.exec("ls /data")).stdout == "clean\n"
        await app.restore(await app.snapshot())
        (fork,) = await app.fork()
        for each in (app, fork):
            assert (await each.exec(script)).stdout == expected
        await fork.delete()


@needs.root
async def test_a_new_working_directory_belongs_to_the_user_of_its_service(
    prism: AsyncPrism, tmp_path: Path
) -> None:
    (tmp_path / "compose.yaml").write_text(
        "services: {app: {image: host, user: nobody, working_dir: /srv/new/work, mem_limit: 64m}}"
    )
    async with prism.compose(tmp_path) as services:
        owners = await services["app"].exec("stat -c %U /srv/new /srv/new/work", check=True)
    assert owners.stdout.split() == ["root", "nobody"]
