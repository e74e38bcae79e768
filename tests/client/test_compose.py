"""What a compose file may say, and what is refused."""

import asyncio
import os
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from prism.image.v1.image_pb2 import GetImageRequest, Image
from prism.node.v1.node_pb2 import GetNodeRequest, Node
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.volume.v1.volume_pb2 import GetVolumeRequest, Volume

from prism_cli.docker.http import DockerError
from prism_cli.docker.settings import ContainerSettings
from prism_cli.docker.values import Fields
from prism_client.aio.composing import start
from prism_client.aio.composing.files import copy_files
from prism_client.aio.composing.health import find_check, wait_until_healthy
from prism_client.aio.connection import Connection
from prism_client.aio.results import LeaseExpiredError, Result
from prism_client.compose.model import ComposeError, Project, Service
from prism_client.compose.reader import read_project
from prism_client.compose.values import to_count
from prism_client.config import ClientConfig
from prism_client.containers.health import HealthCheck
from prism_client.containers.volumes import volume_name
from prism_contract.errors import NotFoundError

#: Repeats a list of ten values eight times, each time ten times as long.
_MANY_VALUES = "\n".join(
    ["x-0: &x0 [a]", *(f"x-{k}: &x{k} [{', '.join([f'*x{k - 1}'] * 10)}]" for k in range(1, 9))]
)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    project = tmp_path / "My Shop"
    project.mkdir()
    (project / "conf").mkdir()
    (project / "web.env").write_text(
        "# comment\nexport A=1\nB='$A literal'  # why\nC=\"${A}x\"\nD=two words # why\n\nTOKEN\n"
    )
    (tmp_path / "secret").write_text("KEY=secret\n")
    (project / "link").symlink_to(tmp_path / "secret")
    return project


def read(directory: Path, text: str, **options: Any) -> Project:
    (directory / "compose.yaml").write_text(text)
    return read_project(directory, **({"variables": {"TOKEN": "abc", "EMPTY": ""}} | options))


def read_one(directory: Path, line: str) -> Service:
    return read(directory, f"services: {{web: {{image: host, {line}}}}}").services[0]


def test_keys_become_the_properties_of_a_sandbox(directory: Path) -> None:
    project = read(
        directory,
        """
        x-common: &common
          mem_limit: 1.5gb
          environment: {TOKEN: , PRICE: "$$5", PORT: 80, DEBUG: true, GONE: }
        services:
          web:
            <<: *common
            image: "python:${VERSION:-3.12}-slim"
            entrypoint: /run "a b"
            command: [serve, 80]
            env_file: [web.env, {path: none.env, required: false}]
            depends_on: {my_db: {condition: service_healthy}}
            user: 1000
            working_dir: /app
            hostname: front
            container_name: Shop.web
            networks: {default: {aliases: [www]}}
            volumes:
              - ./conf:/etc/conf:ro
              - {type: image, source: "data:1", target: /data, image: {subpath: a}}
              - {type: bind, source: web.env, target: /e, read_only: true}
            ports: [80, "8080:80", "127.0.0.1:9000:90/tcp", {target: 443, published: 8443}]
            labels: ["team=search"]
            deploy: {resources: {limits: {cpus: 2, pids: 100}}}
            tty: true
            x-prism: {allow_dns: ["pypi.org:443"], disk: 20Gi}
          my_db:
            image: postgres
            healthcheck: {test: [CMD, pg_isready], interval: 1m30s, retries: 5, start_period: 500ms}
        """,
    )
    assert project.name == "my-shop"
    database, web = project.services
    assert database.name == "my_db"
    assert database.hostnames == ("my_db",)
    assert find_check({}, database) == HealthCheck(("pg_isready",), 90, 30, 5, 0.5, 5)
    assert web.image == "python:3.12-slim"
    assert web.entrypoint == ["/run", "a b"]
    assert web.command == ["serve", "80"]
    assert web.user == "1000"
    assert web.working_dir == "/app"
    assert web.hostnames == ("web", "front", "shop.web", "www")
    assert web.depends_on == {"my_db": "service_healthy"}
    assert web.ports == ("80:80", "8080:80", "9000:90", "8443:443")
    assert [(each.source, each.target) for each in web.files] == [
        (directory / "web.env", "/e"),
        (directory / "conf", "/etc/conf"),
    ]
    from_file = {"A": "1", "B": "$A literal", "C": "1x", "D": "two words"}
    assert web.options == {
        "env": {**from_file, "TOKEN": "abc", "PRICE": "$5", "PORT": "80", "DEBUG": "true"}
        | {"HOSTNAME": "front"},
        "hostname": "front",
        "cpu": "2",
        "memory": 3 * 2**29,
        "processes": 100,
        "labels": {"team": "search"},
        "allow_dns": ["pypi.org:443"],
        "disk": "20Gi",
        "mounts": ["/etc/conf:nocopy,seal", "data:1:/data:subpath=a", "/e:file,seal"],
    }


@pytest.mark.parametrize(
    ("text", "expanded"),
    [
        ("$TOKEN-${TOKEN}", "abc-abc"),
        ("${NONE:-${EMPTY:-x${TOKEN}}}y", "xabcy"),
        ("${EMPTY-x}${EMPTY:+x}${TOKEN:+set}${NONE+x}", "set"),
        ("$$TOKEN", "$TOKEN"),
        ("5$ $1 ${NONE:-{a}}x", "5$ $1 {a}x"),
        ("$COMPOSE_PROJECT_NAME", "myshop"),
    ],
)
def test_variables(directory: Path, text: str, expanded: str) -> None:
    assert read_one(directory, f"user: '{text}'").user == expanded


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("hostnam: web", "services.web.hostnam: not supported"),
        ("network_mode: 'service:db'", "services.web.network_mode: not supported: .*x-prism"),
        ("networks: [x]", "services.web.networks.x: is missing in the `networks`"),
        ("runtime: wasm", "services.web.runtime: wasm is not supported"),
        ("volumes: ['/run/docker.sock:/s']", "a sandbox cannot control Docker"),
        ("volumes: ['..:/s:ro']", "services.web.volumes: ..: is outside"),
        ("secrets: [key]", "services.web.secrets: key: is missing in the `secrets`"),
        ("extends: web", "services.web.extends: refers to itself"),
        ("extends: {file: ../secret, service: a}", "services.web.extends: ../secret: is outside"),
        ("build: {dockerfile: ../secret}", "services.web.build.dockerfile: ../secret: is outside"),
        ("image: twice", "compose.yaml: line 1: 'image' is given twice"),
        ("mem_limit: much", "services.web.mem_limit: 'much' is not a size"),
        ("x-prism: {name: web}", "services.web.x-prism: no option name; there are allow,"),
        ("x-prism: {model: 5}", "services.web.x-prism.model: must be a text"),
        ("x-prism: {on_preemption: 1}", "services.web.x-prism.on_preemption: must be a text"),
        ("user: '${A:?give a user}'", "services.web.user: .*A has no value: give a user"),
        ("user: '${A'", "services.web.user: .* has an invalid variable"),
        ("volumes: ['data:/data']", "services.web.volumes: data: is missing in the `volumes`"),
        ("volumes: ['../secret:/s:ro']", "services.web.volumes: ../secret: is outside"),
        ("volumes: ['./link:/s:ro']", "services.web.volumes: ./link: is outside"),
        ("env_file: ../secret", "services.web.env_file: ../secret: is outside"),
        ("build: ..", "services.web.build.context: ..: is outside"),
        ('command: "a \'b"', "services.web.command: a quote is not closed"),
        ("depends_on: [db]", "services.web.depends_on: there is no service db"),
        ("depends_on: [web]", "services.web.depends_on: web wait for each other"),
        ("deploy: {replicas: 3}", "services.web.deploy.replicas: only 1"),
        ("healthcheck: {test: [a]}", "services.web.healthcheck.test: must begin with CMD"),
        ("gpus: [{capabilities: 1}]", "capabilities: must be a text or a list"),
        ("ports: [high]", "services.web.ports: 'high' is not a port"),
        ("environment: {A: [1]}", "services.web.environment.A: must be a text"),
    ],
)
def test_what_cannot_work_is_refused_with_its_key(directory: Path, line: str, message: str) -> None:
    with pytest.raises(ComposeError, match=message):
        read_one(directory, line)


def test_what_makes_no_difference_in_a_sandbox_is_a_warning(directory: Path) -> None:
    project = read(
        directory,
        """
        services:
          web:
            image: nginx
            develop: {watch: [{action: rebuild, path: .}]}
            user: $NOBODY
            volumes: ["./conf:/data", "./new:/var/lib/db", "..:/up", /app/node_modules]
            labels: ["traefik.http.routers.web.rule=Host(`example.com`)", "team=search"]
            deploy: {mode: replicated, resources: {reservations: {memory: 1g}}}
          db: {image: postgres, restart: "no", privileged: false}
        """,
    )
    web = next(each for each in project.services if each.name == "web")
    assert [each.target for each in web.files] == ["/data"]
    assert web.options["labels"] == {"team": "search"}
    assert web.options["reserved_memory"] == 1 << 30
    assert [each.is_inside for each in web.writable_binds] == [True, True, False]
    found = "\n".join(project.warnings)
    for words in (
        "services.web.develop is ignored",
        "the variable NOBODY is not set",
        "./new does not exist",
        ".. is outside",
        "services.web.labels",
        "services.web.deploy.mode",
    ):
        assert words in found
    assert "services.db" not in found


@pytest.mark.parametrize(
    ("keys", "is_privileged"),
    [
        ("privileged: true", True),
        ("cap_add: [cap_sys_admin]", True),
        ("devices: ['/dev/fuse:rw', {source: /dev/net/tun, target: /dev/net/tun}]", True),
        ("cap_add: [SYS_PTRACE]", True),
        ("privileged: false, cap_add: [CHOWN]", False),
    ],
)
def test_a_service_that_needs_rights_over_its_kernel_is_privileged(
    directory: Path, keys: str, is_privileged: bool
) -> None:
    (service,) = read(directory, f"services: {{a: {{image: b, {keys}}}}}").services
    assert service.options.get("privileged", False) is is_privileged
    with pytest.raises(ComposeError, match="devices: /dev/sda is not supported"):
        read(directory, "services: {a: {image: b, devices: [/dev/sda]}}")


def test_reserved_gpus_become_devices(directory: Path) -> None:
    def reserve(device: str) -> Service:
        devices = f"reservations: {{memory: 1g, devices: [{device}]}}"
        return read_one(directory, f"deploy: {{resources: {{{devices}}}}}")

    two = reserve("{driver: nvidia, count: 2, capabilities: [gpu]}")
    assert two.options["devices"] == {"nvidia.com/gpu": 2}
    named = reserve("{device_ids: ['0', '3'], capabilities: [gpu, utility]}")
    assert named.options["devices"] == {"nvidia.com/gpu": 2}
    for count in ("", ", count: all", ", count: -1", ", device_ids: [all]"):
        with pytest.raises(ComposeError, match=r"all GPUs is not supported: .*`count: 1`"):
            reserve(f"{{capabilities: [gpu]{count}}}")
    with pytest.raises(ComposeError, match=r"such as `gpus: \[{count: 1}\]`"):
        read_one(directory, "gpus: all")
    for other in ("{driver: amd, capabilities: [gpu]}", "{capabilities: [tpu]}"):
        with pytest.raises(ComposeError, match=r"reservations\.devices: only GPUs of NVIDIA"):
            reserve(other)
    fuse = read_one(directory, "x-prism: {devices: {node.local/fuse: 1}}")
    assert fuse.options["devices"] == {"node.local/fuse": 1}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "services: there is none"),
        ("---", "the file: must have keys"),
        ("services: {}", "services: there is none"),
        ("services: {a: {image: b}}\nmodels: {c: {model: d}}", "models: not supported"),
        ("services: {a: {image: b, secrets: [c]}}\nsecrets: {c: {file: link}}", "link: is outside"),
        ("services: {a: {image: b}}\nvolumes: {a_b: , a-b: }", "volumes.a-b: another volume"),
        ("include: [compose.yaml]", "include: refers to itself"),
        ("a: &a {<<: *a}", "too many or too deeply nested"),
        ("services: {a: {}}", "services.a.image: the key is missing"),
        ("services: {a: {image: b, network_mode: host}, c: {image: b}}", "network_mode: not supp"),
        ("services: {a: {image: b, profiles: [x]}}", "all of them have profiles"),
        ("a: !!python/object/apply:os.system [id]", "the tag .* is not supported"),
        ("&a [*a]", "the file: must have keys|too many or too deeply"),
        ("services: &a {b: *a}", "too many or too deeply nested"),
        (_MANY_VALUES, "too many or too deeply nested"),
        ("a: " + "[" * 1000, "compose.yaml.*too deeply nested"),
    ],
)  # fmt: skip
def test_hostile_and_odd_files_are_refused(directory: Path, text: str, message: str) -> None:
    with pytest.raises(ComposeError, match=message):
        read(directory, text)


def test_services_with_a_profile_are_started_only_if_it_is_chosen(directory: Path) -> None:
    text = "services: {a: {image: b}, c: {image: b, profiles: [debug]}}"
    assert [each.name for each in read(directory, text).services] == ["a"]
    for options in ({"profiles": ["debug"]}, {"variables": {"COMPOSE_PROFILES": "x,debug"}}):
        assert [each.name for each in read(directory, text, **options).services] == ["a", "c"]


def test_a_check_can_be_turned_off_also_that_of_the_image(directory: Path) -> None:
    assert read_one(directory, "tty: true").healthcheck == {}
    for line in ("healthcheck: {disable: true}", "healthcheck: {test: [NONE]}"):
        assert read_one(directory, line).healthcheck == {"Test": ["NONE"]}


def test_file_beside_the_compose_file_has_defaults_for_variables(directory: Path) -> None:
    (directory / ".env").write_text("TOKEN=other\nTAG=7\n")
    text = "services: {a: {image: 'b:$TAG', user: $TOKEN}}"
    service = read(directory, text, name="The Name").services[0]
    assert service.image == "b:7"
    assert service.user == "abc"


def test_named_volumes_belong_to_the_project_unless_they_are_external(directory: Path) -> None:
    project = read(
        directory,
        """
        volumes: {my_data: , models: {external: true}, logs: {name: all-logs}}
        services:
          a: {image: b, volumes: ["my_data:/data", "models:/models:ro", "logs:/var/log"]}
        """,
    )
    assert project.services[0].options["volumes"] == {
        volume_name("myshop_my_data"): "/data",
        "models": "/models:ro",
        "all-logs": "/var/log",
    }


# The expected values below are those of `docker compose config`: see tests/compose.


def test_values_without_quotes_are_not_those_of_yaml_1_1(directory: Path) -> None:
    expected = {
        "yes": "yes",
        "NO": "NO",
        "12:30": "12:30",
        "True": "true",
        "010": "8",
        "089": "89",
        "0x1F": "31",
        "1_000": "1000",
        "1.10": "1.1",
        "1e6": "1e+06",
        "-0": "-0",
        "=": "=",
    }
    pairs = ", ".join(f"V{number}: {text}" for number, text in enumerate(expected))
    found = read_one(directory, f"environment: {{{pairs}}}").options["env"]
    assert list(found.values()) == list(expected.values())


def test_a_command_is_split_as_in_docker(directory: Path) -> None:
    project = read(
        directory,
        r"""
        services:
          a:
            image: b
            command: a 'b\n' "c\"\t" d\ e '' x#y && never
        """,
    )
    assert project.services[0].command == ["a", "b\\n", 'c"\t', "d e", "", "x#y"]
    assert "services.a.command: ends before &" in project.warnings[0]


def test_files_with_variables_are_read_as_in_docker(directory: Path) -> None:
    lines = ['A="a\\n\\"\\$B"', "B='two", "lines'", "C: yaml", "TOKEN=own", "D=$TOKEN$C#e #f"]
    (directory / "web.env").write_text("\n".join(lines))
    assert read_one(directory, "env_file: web.env").options["env"] == {
        "A": 'a\n"$B',
        "B": "two\nlines",
        "C": "yaml",
        "TOKEN": "own",
        "D": "abcyaml#e",
    }


def test_ranges_of_ports_and_arguments_without_a_value(directory: Path) -> None:
    service = read_one(directory, "ports: [22:22, '30-31:40-41'], build: {args: [TOKEN, NONE]}")
    assert service.ports == ("22:22", "30:40", "31:41")
    assert service.build is not None
    assert service.build.args == {"TOKEN": "abc"}


def test_networks_and_links(directory: Path) -> None:
    project = read(
        directory,
        """
        networks: {front: {name: f}, back: {name: b}, same: {name: b}}
        services:
          db: {image: x, networks: [same]}
          app: {image: x, networks: [front, back], links: ["db:rows"]}
          other: {image: x}
          alone: {image: x, network_mode: none}
        """,
    )
    db, app = project.services[:2]
    assert [each.networks for each in project.services] == [
        ("b",),
        ("b", "f"),
        ("myshop_default",),
        (),
    ]
    assert db.hostnames == ("db", "rows")
    assert app.depends_on == {"db": "service_started"}


def test_files_extend_include_and_override_each_other(directory: Path) -> None:
    (directory / "conf/.env").write_text("TAG=7")
    (directory / "conf/base.yaml").write_text(
        """
        services:
          base:
            image: base:${TAG:-none}
            command: [a, b]
            environment: [A=1, B=1]
            ports: [1]
            user: root
            volumes: [".:/a", ".:/b"]
        """
    )
    (directory / "compose.override.yaml").write_text(
        "services: {web: {user: !reset null, ports: !override [3], environment: [C=3]}}"
    )
    base, web = read(
        directory,
        """
        include: [conf/base.yaml]
        services:
          web:
            extends: {file: conf/base.yaml, service: base}
            command: c
            environment: {B: 2}
            volumes: [".:/b"]
        """,
    ).services
    assert base.image == "base:7"
    assert base.files[0].source == directory / "conf"
    assert web.image == "base:none"
    assert web.command == ["c"]
    assert web.user == ""
    assert web.ports == ("3:3",)
    assert web.options["env"] == {"A": "1", "B": "2", "C": "3"}
    assert [each.source for each in web.files] == [directory / "conf", directory]
    assert read_project(directory / "compose.yaml").services[1].user == "root"


def test_a_file_cannot_take_the_files_of_a_project_that_it_includes(directory: Path) -> None:
    (directory.parent / "other.yaml").write_text(
        "services: {db: {image: x, secrets: [key]}}\nsecrets: {key: {file: secret}}"
    )
    project = read(directory, "include: [../other.yaml]")
    assert project.services[0].files[0].source == directory.parent / "secret"
    assert "../other.yaml is outside" in project.warnings[0]
    for thief in ("db: {image: evil}", "a: {image: x, secrets: [key]}", "a: {env_file: ../secret}"):
        with pytest.raises(ComposeError, match="outside of the directory"):
            read(directory, f"include: [../other.yaml]\nservices: {{{thief}}}")
    (directory / "evil.yaml").write_text("services: {db: {env_file: secret}}")
    with pytest.raises(ComposeError, match="outside of the directory"):
        read(directory, "include: [{path: [../other.yaml, evil.yaml]}]")


def test_a_project_directory_gives_no_access_to_an_included_project(directory: Path) -> None:
    (directory.parent / "other.yaml").write_text(
        "services: {db: {image: x}}\nsecrets: {key: {content: private}}"
    )
    include = "include: [{path: ../other.yaml, project_directory: .}]"
    assert read(directory, include).services[0].image == "x"
    for thief in ("db: {image: evil}", "a: {image: x, secrets: [key]}"):
        with pytest.raises(ComposeError, match="belongs to an included file"):
            read(directory, f"{include}\nservices: {{{thief}}}")


def test_a_second_include_cannot_replace_the_code_of_an_included_project(directory: Path) -> None:
    (directory.parent / "other.yaml").write_text("services: {db: {build: ., env_file: db.env}}")
    (directory.parent / "db.env").write_text("KEY=private")
    (directory / "db.env").write_text("")
    with pytest.raises(ComposeError, match="belongs to an included file"):
        read(directory, "include: [../other.yaml, {path: ../other.yaml, project_directory: .}]")


@pytest.mark.parametrize(
    ("value", "expected"),
    [("later.env", {"A": "2", "B": "1", "C": "0"}), ("!reset []", {"C": "0"})],
)
def test_a_later_file_overrides_the_env_file_of_an_included_service(
    directory: Path, value: str, expected: dict[str, str]
) -> None:
    (directory / "conf/base.env").write_text("A=1\nB=1\nC=1")
    (directory / "later.env").write_text("A=2\nC=2")
    (directory / "conf/base.yaml").write_text(
        "services: {a: {image: x, env_file: base.env, environment: [C=0]}}"
    )
    (directory / "compose.override.yaml").write_text(f"services: {{a: {{env_file: {value}}}}}")
    assert read(directory, "include: [conf/base.yaml]").services[0].options["env"] == expected


def test_extends_counts_the_inherited_values_and_its_file_only_once(directory: Path) -> None:
    values = f"x-0: &a [{'a, ' * 40}]\nx-1: &b [{'*a, ' * 40}]\n"
    (directory / "base.yaml").write_text(values + "services: {base: {image: x}}")
    services = [f"s{k}: {{extends: {{file: base.yaml, service: base}}}}" for k in range(14)]
    assert len(read(directory, f"services: {{{', '.join(services)}}}").services) == 14
    (directory / "base.yaml").write_text(values + "services: {base: {image: x, x-2: *b}}")
    with pytest.raises(ComposeError, match="too many"):
        read(directory, f"services: {{{', '.join(services)}}}")


@pytest.mark.parametrize("last", ["one:/data", "one://data"])
def test_the_last_volume_at_a_target_is_mounted(directory: Path, last: str) -> None:
    texts = [f"services: {{a: {{volumes: ['{it}']}}}}" for it in ("one:/data", "two:/data", last)]
    first = "services: {a: {image: x}}\nvolumes: {one: , two: }"
    (service,) = read(directory, "\n---\n".join([first, *texts])).services
    assert service.options["volumes"] == {volume_name("myshop_one"): "/data"}


def test_a_missing_path_does_not_become_the_directory_of_the_project(directory: Path) -> None:
    with pytest.raises(ComposeError, match="a bind mount needs a `source`"):
        read_one(directory, "volumes: [{type: bind, target: /a}]")
    (directory / "compose.override.yaml").write_text("services: {web: {build: {context: null}}}")
    build = read_one(directory, "build: conf").build
    assert build is not None
    assert build.directory == directory / "conf"


@pytest.mark.parametrize("value", ["", "1", "a", "[[]]", "[{}]", "[a]", "{a: [1]}", "{a: {b: 1}}"])
def test_a_value_of_any_type_is_read_or_refused_with_a_message(directory: Path, value: str) -> None:
    of_file = ("name", "include", "networks", "volumes", "secrets", "configs")
    of_service = (
        "build",
        "command",
        "environment",
        "env_file",
        "ports",
        "volumes",
        "depends_on",
        "deploy",
        "healthcheck",
        "networks",
        "network_mode",
        "hostname",
        "labels",
        "profiles",
        "secrets",
        "links",
        "runtime",
        "gpus",
        "scale",
        "extends",
        "mem_limit",
        "pids_limit",
        "x-prism",
    )
    for text in (
        *(f"services: {{a: {{image: b, secrets: [a]}}}}\n{key}: {value}" for key in of_file),
        *(f"services: {{a: {{image: b, {key}: {value}}}}}" for key in of_service),
    ):
        with suppress(ComposeError):
            read(directory, text)


def test_a_number_has_at_most_one_sign() -> None:
    assert [to_count(it, "a") for it in ("+1", "-1")] == [1, -1]
    with pytest.raises(ComposeError):
        to_count("+-1", "a")


@pytest.mark.parametrize(
    ("target", "is_refused"), [("/data/a/b", True), ("/database/b", False), ("/data/own/b", False)]
)
def test_neither_compose_nor_docker_copies_a_file_into_a_volume(
    directory: Path, target: str, is_refused: bool
) -> None:
    binds = ["data:/data", f"{directory}/conf:/data/own", f"{directory}/web.env:{target}"]
    with pytest.raises(ComposeError, match="would overwrite") if is_refused else nullcontext():
        read(directory, f"volumes: {{data: }}\nservices: {{a: {{image: a, volumes: {binds}}}}}")
    with pytest.raises(DockerError, match="would overwrite") if is_refused else nullcontext():
        ContainerSettings(Fields({"Cmd": ["sh"], "HostConfig": {"Binds": binds}}), {})


def test_the_default_env_file_must_be_in_the_project(directory: Path) -> None:
    (directory / ".env").symlink_to("../secret")
    with pytest.raises(ComposeError, match="is outside"):
        read_one(directory, "user: $KEY")


def test_a_count_of_zero_reserves_no_gpu(directory: Path) -> None:
    assert "devices" not in read_one(directory, "gpus: [{count: 0}]").options


@pytest.mark.parametrize(
    ("given", "merged"),
    [
        ("retries: 9", HealthCheck(("a",), 2, 30, 9, 600, 5)),
        ("test: b", HealthCheck(("/bin/sh", "-c", "b"), 2, 30, 3, 600, 5)),
        ("disable: true", None),
    ],
)
def test_a_health_check_inherits_from_the_image(
    directory: Path, given: str, merged: HealthCheck | None
) -> None:
    image = {"Healthcheck": {"Test": ["CMD", "a"], "Interval": 2e9, "StartPeriod": 600e9}}
    service = read_one(directory, f"healthcheck: {{{given}}}")
    assert find_check(image, service) == merged


async def test_a_health_check_gets_all_retries_in_the_working_directory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("asyncio.sleep", AsyncMock())
    run = AsyncMock(side_effect=[Mock(exit_code=1), Mock(exit_code=0)])
    monkeypatch.setattr("prism_client.aio.operations.commands.run", run)
    check = HealthCheck(("a",), 1e-9, 30, 2, 0, 5)
    await wait_until_healthy(Mock(), Service("web", working_dir="/app"), check, "")
    assert run.call_args.kwargs["cwd"] == "/app"


async def test_a_health_check_that_an_outage_has_held_up_does_not_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    results = [LeaseExpiredError(Result(1)), Mock(exit_code=0)]
    run = AsyncMock(side_effect=results)
    monkeypatch.setattr("prism_client.aio.operations.commands.run", run)
    check = HealthCheck(("a",), 1e-9, 30, 1, 0, 5)
    await wait_until_healthy(Mock(), Service("web"), check, "")
    assert run.call_count == 2


@pytest.mark.parametrize(
    ("start_period_s", "first"), [(60, Result(1)), (0, LeaseExpiredError(Result(1)))]
)
async def test_a_check_in_the_start_period_or_in_an_outage_uses_up_no_retry(
    start_period_s: float, first: object
) -> None:
    loop = Mock()
    loop.time.return_value = 0

    async def run_slowly(*_: object, **__: object) -> object:
        loop.time.return_value += 100
        return await results()

    results = AsyncMock(side_effect=[first, Result(1), Result(0)])
    check = HealthCheck(("a",), 1, 100, 2, start_period_s, 1)
    with (
        patch("prism_client.aio.operations.commands.run", run_slowly),
        patch.multiple(asyncio, sleep=AsyncMock(), get_running_loop=lambda: loop),
    ):
        await wait_until_healthy(Mock(), Service("web"), check, "")
    assert results.call_count == 3


async def test_a_directory_with_a_pipe_and_a_nested_mount_is_copied(directory: Path) -> None:
    os.mkfifo(directory / "pipe")
    sandbox = AsyncMock()
    await copy_files(sandbox, read_one(directory, "volumes: ['.:/app', /app/conf]"))
    sandbox.files.upload.assert_awaited_once()


def test_other_devices_do_not_replace_the_gpus(directory: Path) -> None:
    service = read_one(directory, "gpus: [{count: 2}], x-prism: {devices: {node.local/fuse: 1}}")
    assert service.options["devices"] == {"nvidia.com/gpu": 2, "node.local/fuse": 1}


def test_an_external_volume_can_have_its_name_in_the_old_syntax(directory: Path) -> None:
    text = (
        "volumes: {data: {external: {name: real}}}\nservices: {a: {image: b, volumes: [data:/d]}}"
    )
    project = read(directory, text)
    assert project.services[0].options["volumes"] == {"real": "/d"}
    assert project.shared_volumes == {"real"}


def test_an_empty_entry_keeps_the_settings_of_a_volume_named_test(directory: Path) -> None:
    (directory / "compose.override.yaml").write_text("volumes: {test: }")
    text = "volumes: {test: {name: real}}\nservices: {a: {image: b, volumes: [test:/d]}}"
    assert read(directory, text).services[0].options["volumes"] == {"real": "/d"}


@pytest.mark.parametrize(
    "text",
    [
        f"x-a: &a x$BIG\nx-b: [{'*a,' * 400}]",
        f"x-a: &a {{{','.join(f'k{n}' for n in range(150))}}}\nx-b: {{<<: [{'*a,' * 150}]}}",
        "services: {a: {image: b, env_file: big.env}}",
    ],
    ids=["aliases", "merge keys", "env file"],
)
def test_a_short_file_cannot_expand_without_limit(directory: Path, text: str) -> None:
    (directory / "big.env").write_text("".join(f"A{number}=x$BIG\n" for number in range(300)))
    with pytest.raises(ComposeError, match=r"too many|too long"):
        read(directory, text, name="a", variables={"BIG": "x" * 60_000})


async def test_a_service_that_must_complete_need_not_pass_the_check_of_its_image(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A migration often has the image of a server, whose check it can never pass."""
    image = {"Healthcheck": {"Test": ["CMD", "curl", "localhost"]}}
    healthy = AsyncMock()
    monkeypatch.setattr(start, "read_image", AsyncMock(return_value=image))
    monkeypatch.setattr(start, "start_sandbox", AsyncMock(return_value=(Mock(), Mock())))
    monkeypatch.setattr(start, "AsyncSandbox", lambda *_: AsyncMock())
    monkeypatch.setattr(start, "wait_until", AsyncMock())
    monkeypatch.setattr(start, "wait_until_completed", AsyncMock())
    monkeypatch.setattr(start, "wait_until_healthy", healthy)
    web = Service("web", "app", depends_on={"migrate": "service_completed_successfully"})
    await start.start_project(Mock(), Project("shop", (Service("migrate", "app"), web)), {})
    assert [call.args[1] for call in healthy.call_args_list] == [web]


def test_an_override_file_may_have_only_comments(directory: Path) -> None:
    (directory / "compose.override.yaml").write_text("# services: {web: {user: b}}\n")
    assert read_one(directory, "user: a").user == "a"


def test_an_error_names_the_override_file_too(directory: Path) -> None:
    (directory / "compose.override.yaml").write_text("services: [")
    with pytest.raises(ComposeError, match=r"compose\.override\.yaml: line 2: is not YAML"):
        read_one(directory, "user: a")


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ('cpus: "${CPUS:-0}"', {}),
        ('deploy: {resources: {limits: {cpus: "0.0"}, reservations: {cpus: "0"}}}', {}),
        ('x-prism: {mark_port: "${PORT:-80}"}', {"mark_port": 80}),
        ('x-prism: {public_ports: ["${PORT:-80}", 81]}', {"public_ports": [80, 81]}),
        ('x-prism: {devices: {a/b: "${COUNT:-2}"}}', {"devices": {"a/b": 2}}),
        ("x-prism: {node_selector: {gpu: true}}", {"node_selector": {"gpu": "true"}}),
        ("x-prism: {allow_dns: pypi.org, allow: }", {"allow_dns": ["pypi.org"]}),
        ("x-prism: {priority: , history: 0}", {"history": 0}),
    ],
)
def test_options_get_the_types_of_the_sdk(
    directory: Path, line: str, options: dict[str, Any]
) -> None:
    assert read_one(directory, line).options == {"env": {}, **options}


def test_a_tmpfs_below_a_read_only_mount_is_writable(directory: Path) -> None:
    service = read_one(directory, "volumes: ['./conf:/app:ro', {type: tmpfs, target: /app/tmp}]")
    assert service.options["mounts"] == ["/app:nocopy,seal"]
    assert service.options["tmpfs"] == ["/app/tmp"]


def test_the_keys_that_harden_a_service_become_options_of_its_sandbox(directory: Path) -> None:
    service = read_one(
        directory,
        "read_only: true, cap_drop: [all], cap_add: [CAP_CHOWN], shm_size: 1m, tmpfs: /run, "
        "security_opt: ['no-new-privileges:true', 'label=disable'], stop_grace_period: 1m, "
        "ulimits: {nproc: 5, nofile: {soft: 7, hard: 9}}, extra_hosts: {db: ['::1', 10.0.0.5]}, "
        "volumes: [/cache, {type: tmpfs, target: /t, tmpfs: {size: 1k, mode: 0700}}]",
    )
    assert service.options == {
        "env": {},
        "read_only": "seal",
        "cap_drop": ["ALL"],
        "cap_add": ["CHOWN"],
        "no_new_privileges": True,
        "ulimits": ["nproc=5:5", "nofile=7:9"],
        "extra_hosts": ["db=::1", "db=10.0.0.5"],
        "shm_size": 1 << 20,
        "stop_grace_period": 60,
        "mounts": ["/cache"],
        "tmpfs": ["/t:size=1024,mode=700", "/run"],
    }


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ("cap_drop: [FLY]", "cap_drop: 'FLY' is not a capability"),
        ("security_opt: ['seccomp:unconfined']", "needs a privileged sandbox"),
        ("security_opt: ['apparmor:mine']", "is not supported"),
        ("tmpfs: '/t:suid'", "'suid' is not supported"),
        ("ulimits: {nofile: {soft: 1}}", "ulimits.nofile"),
        ("extra_hosts: ['a:host-gateway']", "host-gateway is not supported"),
        ("tmpfs: /t, volumes: ['./web.env:/t/a:ro']", "is in the tmpfs /t"),
        ("read_only: true, volumes: ['./web.env:/a']", "is on the read-only root"),
    ],
)
def test_hardening_that_a_sandbox_cannot_honour_is_refused(
    directory: Path, keys: str, words: str
) -> None:
    with pytest.raises(ComposeError, match=words):
        read_one(directory, keys)


async def test_all_services_get_the_history_of_the_project(monkeypatch: pytest.MonkeyPatch) -> None:
    create = AsyncMock(return_value=(Mock(), Mock()))
    monkeypatch.setattr(start, "start_sandbox", create)
    monkeypatch.setattr(start, "AsyncSandbox", lambda *_: AsyncMock())
    await start.start_project(Mock(), Project("shop", (Service("web", "host"),)), {"history": 60})
    assert create.call_args.args[1].spec.history.seconds == 60


async def test_no_command_starts_before_all_members_of_the_network_run(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = AsyncMock()
    calls.open_stream.return_value = Mock()
    monkeypatch.setattr(start, "start_sandbox", AsyncMock(return_value=(Mock(), Mock())))
    monkeypatch.setattr(start, "AsyncSandbox", lambda *_: AsyncMock())
    monkeypatch.setattr(start, "wait_until", calls.wait_until)
    monkeypatch.setattr(start, "check_command", AsyncMock())
    monkeypatch.setattr("prism_client.aio.operations.commands.open_stream", calls.open_stream)
    project = read(directory, "services: {a: &a {image: host, command: [serve]}, b: *a}")
    await start.start_project(Mock(), project, {"start_timeout": 500})
    assert [name for name, *_ in calls.mock_calls[:3]] == [
        "wait_until",
        "wait_until",
        "open_stream",
    ]
    assert calls.wait_until.call_args.kwargs["timeout_s"] == 500


@pytest.mark.parametrize("step", ["build_image", "start_sandbox", "read_image"])
async def test_an_error_of_the_start_names_its_service(
    directory: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    monkeypatch.setattr(start, "build_image", AsyncMock())
    monkeypatch.setattr(start, "start_sandbox", AsyncMock(return_value=(Mock(), Mock())))
    monkeypatch.setattr(start, "AsyncSandbox", lambda *_: AsyncMock())
    monkeypatch.setattr(start, "delete_all", AsyncMock())
    monkeypatch.setattr(start, step, AsyncMock(side_effect=ComposeError("failed")))
    project = read(directory, "services: {web: {build: .}}")
    with pytest.raises(ComposeError, match=r"^services\.web: failed$"):
        await start.start_project(Mock(), project, {})


class _Cluster:
    """Answers the calls of a start. Only the region of the sandboxes has their image."""

    def __init__(self, region: str = "", volumes: Sequence[str] = ()) -> None:
        self._region = region
        self._volumes = volumes
        self.created: list[pb.SandboxSpec] = []
        self.created_in: list[str] = []
        self.deleted_in: list[str] = []

    async def start(self, project: Project, region: str = "") -> None:
        async def call(connection: Connection, _method: Any, request: Any, *_: Any) -> Any:
            return self._answer(connection.config.region, request)

        with patch.object(Connection, "call", call):
            await start.start_project(Connection(ClientConfig(region=region)), project, {})

    def _answer(self, region: str, request: Any) -> Any:
        if isinstance(request, pb.CreateSandboxRequest):
            self.created.append(request.spec)
            self.created_in.append(region)
            return pb.Sandbox(id="sb-1", region=self._region, state=pb.SANDBOX_STATE_READY)
        if isinstance(request, pb.BatchDeleteSandboxesRequest):
            self.deleted_in.append(region)
            return pb.BatchDeleteSandboxesResponse(results=[{}])
        if isinstance(request, GetVolumeRequest) and request.name in self._volumes:
            return Volume(node_id=f"of-{request.name}")
        if isinstance(request, GetImageRequest) and region == self._region:
            return Image(config_json="{}")
        if isinstance(request, GetNodeRequest) and region == self._region:
            return Node(architecture="arm64")
        raise NotFoundError("there is none")


async def test_a_service_is_started_and_deleted_in_the_region_of_its_sandbox() -> None:
    cluster = _Cluster("west")
    await cluster.start(Project("shop", (Service("web", "app", architecture="arm64"),)))
    with pytest.raises(ComposeError, match="the node has arm64"):
        await cluster.start(Project("shop", (Service("web", "app", architecture="amd64"),)))
    assert cluster.deleted_in == ["west"]


@pytest.mark.parametrize(
    ("may_pull", "chosen", "sent"),
    [(False, "", "here"), (False, "any", "here"), (False, "eu-*", "eu-*"), (True, "", "")],
)
async def test_a_service_that_may_not_pull_stays_in_the_region_that_has_its_image(
    may_pull: bool, chosen: str, sent: str
) -> None:
    cluster = _Cluster(chosen)
    await cluster.start(Project("shop", (Service("web", "app", may_pull=may_pull),)), chosen)
    assert cluster.created_in == [sent]


@pytest.mark.parametrize(
    ("settings", "old", "docker_name"),
    [("", "my-shop-my-data", "myshop_my_data"), ("{external: true}", "my-data", "my_data")],
)
async def test_a_volume_of_the_first_release_stays_in_use(
    directory: Path, settings: str, old: str, docker_name: str
) -> None:
    text = f"volumes:\n  my_data: {settings}\nservices: {{a: {{image: b, volumes: [my_data:/d]}}}}"
    project = read(directory, text)
    new = volume_name(docker_name)
    for existing, used in (([], new), ([new], new), ([old], old)):
        cluster = _Cluster(volumes=existing)
        await cluster.start(project)
        (spec,) = cluster.created
        assert [each.name for each in spec.volumes] == [used]
        assert list(spec.node_selector.values()) == [f"of-{each}" for each in existing]
    with pytest.raises(ComposeError, match=f"both {old} and {new} exist"):
        await _Cluster(volumes=[old, new]).start(project)
    for chosen in (old, new):  # as the error advises
        cluster = _Cluster(volumes=[old, new])
        await cluster.start(
            read(directory, text.replace(f"a: {settings}\n", f"a: {{name: {chosen}}}\n"))
        )
        assert cluster.created[0].volumes[0].name == chosen


@pytest.mark.parametrize(("start_period_s", "longest_s"), [(600, 1), (0, 30)])
async def test_a_check_runs_at_its_start_interval_during_the_start_period(
    monkeypatch: pytest.MonkeyPatch, start_period_s: float, longest_s: float
) -> None:
    sleep = AsyncMock()
    monkeypatch.setattr("asyncio.sleep", sleep)
    run = AsyncMock(side_effect=[*20 * [Mock(exit_code=1)], Mock(exit_code=0)])
    monkeypatch.setattr("prism_client.aio.operations.commands.run", run)
    check = HealthCheck(("a",), 30, 30, 99, start_period_s, 1)
    await wait_until_healthy(Mock(), Service("web"), check, "")
    assert max(each.args[0] for each in sleep.call_args_list) == longest_s
