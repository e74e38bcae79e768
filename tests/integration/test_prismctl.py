"""How `prismctl` answers to wrong values and names, most of which only a real cluster finds."""

import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from prism_cli.app import app
from tests.rigs.cluster import Cluster, fake_agent

APP = "127.0.0.1:9/app:1"


def prismctl(cluster: Cluster, line: str, status: int = 0) -> Result:
    """Run prismctl in this process, which is faster than a fork. It must end with this status."""
    arguments = [f"--api={cluster.control.api}", *shlex.split(line)]
    done = CliRunner().invoke(app, arguments, input="text", catch_exceptions=False)
    assert done.exit_code == status, f"{line}: {done.output}"
    return done


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with a node, a sandbox, a node group and a project."""
    directory = tmp_path_factory.mktemp("cluster")
    with Cluster(directory) as made, fake_agent(directory, "worker", made):
        prismctl(made, "create web")
        prismctl(made, "node-group create cpu --provider local --max 0")
        prismctl(made, "project create a")
        yield made


@pytest.fixture(autouse=True)
def _empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))


@pytest.mark.parametrize(
    ("line", "named"),
    [
        # The client finds these.
        ("ls --api a:1:2", "--api"),
        ("ls --project A_B", "--project"),
        ("ls --state odd", "--state"),
        ("ls -o xml", "--output"),
        ("create --memory 64", "add a unit"),
        ("create --env A=1 --env A=2", "--env"),
        ("create --public-port 70000", "must be 65,535 or less, not 70,000"),
        ("create --device a/b=all", "--device"),
        ("create --profile debug", "--profile"),
        ("create --compose missing", "missing: No such file"),
        ("create -f missing", "missing: No such file"),
        ("logs web --since 2025-99", "--since"),
        ("kill web -s NOPE", "--signal"),
        ("sandbox fork web --name A_B", "NAME"),
        ("sandbox forward web 8000:0", "[LOCAL:]REMOTE"),
        ("sandbox forward web 0:80 --address 192.0.2.1", "--address"),
        (f"image build missing -t {APP}", "Dockerfile: No such file"),
        ("image build . -t A_B", "--tag"),
        ("image import missing", "missing: No such file"),
        (f"image export {APP} missing/file", "FILE: missing/file: No such file"),
        ("image login 127.0.0.1:9/team", "REGISTRY"),
        ("secret create A -f missing", "--file"),
        ("ssh proxy a.b.c.d.prism", "is not NAME.prism"),
        ("cert issue control", "prismctl cert init"),
        ("backup .", "FILE: .: is not a regular file"),
        ("bench bursts", "there is no workload 'bursts'"),
        ("bench one-by-one --json missing/file", "--json: missing/file: No such file"),
        ("node-group update cpu --remove-option missing", "--remove-option"),
        # The cluster finds these: for one object, and for several.
        ("create --memory 1Mi", "--memory"),
        ("create --memory 1Mi --count 2", "--memory"),
        ("create --label 'a b=c'", "--label"),
        ("sandbox update web --memory 1Mi", "--memory"),
        ("stop ''", "NAME"),
        (f"rm '' {'a' * 2000}", "NAME"),
        ("volume create A_B", "NAME"),
        ("volume rm A_B", "NAME"),
        ("secret create a-b", "NAME"),
        ("project create default", "NAME"),
        ("project update a --regions A_B", "--regions"),
        ("project usage --from bogus", "--from"),
        ("project usage --to bogus", "--to"),
        ("token create A_B --role operator", "NAME"),
        ("node-group create b --provider local --min 2 --max 1", "--max"),
        ("node-group update cpu --schedule bogus", "--schedule"),
        ("control-node add a:1:2", "HOST:PORT"),
        ("region join A_B 127.0.0.1:9", "NAME"),
    ],
)
def test_a_wrong_value_has_the_exit_status_2_and_is_named(
    cluster: Cluster, line: str, named: str
) -> None:
    done = prismctl(cluster, line, status=2)
    assert named in done.stderr, done.stderr


@pytest.mark.parametrize(
    "line",
    [
        "ls --node nosuch",
        "ls --node nosuch --all-regions",
        "ls --node nosuch --watch",
        "image ls --node nosuch",
        "sandbox top nosuch",
        "sandbox top nosuch --watch",
        "ls --region nosuch",
        *(
            f"{command} --project nosuch"
            for command in (
                "ls", "ls --watch", "rm --all --yes", "sandbox top", "image ls", "image logins",
                "image prune", "snapshot ls", "volume ls", "secret ls", "token ls", "project usage",
            )
        ),
    ],
)  # fmt: skip
def test_a_filter_that_names_nothing_is_an_error(cluster: Cluster, line: str) -> None:
    done = prismctl(cluster, line, status=1)
    assert "nosuch" in done.stderr, done.stderr


def test_a_filter_that_names_something_shows_its_objects_or_none(cluster: Cluster) -> None:
    assert prismctl(cluster, "ls --node worker -o name").stdout == "web\n"
    for line in ("ls --node worker --all-regions", "ls -l a=b", "token ls", "project usage"):
        done = prismctl(cluster, f"{line} --project a -o name")
        assert done.output == "", line
