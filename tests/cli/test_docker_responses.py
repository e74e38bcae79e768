"""Responses of Docker's API that need no cluster: filters, logs, pushes and commits."""

import json
from collections import deque
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.image.v1 import image_pb2 as pb
from prism.volume.v1.volume_pb2 import Volume

from prism_cli.docker.events import Events
from prism_cli.docker.http import DockerError
from prism_cli.docker.images import Images
from prism_cli.docker.output import STDOUT, Output
from prism_cli.docker.routes import images, networks, streams, system, volumes
from prism_client.containers.volumes import volume_name
from prism_contract.errors import NotFoundError, PrismError
from prism_contract.image_names import parse_image

TAGS = [str(parse_image(it)) for it in ("app:1", "app:2", "apps/db:1")]


def request(body: object = None, filters: object = None, **query: str) -> Mock:
    return Mock(
        json=AsyncMock(return_value=body),
        mapping=lambda _: filters or {},
        text=lambda name: query.get(name, ""),
        texts=lambda _: [],
        flag=query.get,
        write=AsyncMock(),
        write_json=AsyncMock(),
        cancel_on_disconnect=lambda work: work,
    )


@pytest.fixture
def engine() -> Mock:
    image = pb.Image(references=TAGS)
    made = Mock()
    made.images.all = AsyncMock(return_value=[image])
    made.images.get = AsyncMock(return_value=image)
    made.images.find = AsyncMock(side_effect=lambda name: (str(parse_image(name)), image))
    return made


async def test_a_wildcard_for_images_matches_no_slash(engine: Mock) -> None:
    (found,) = await images.list_all(engine, request(filters={"reference": ["app*"]}))
    assert found["RepoTags"] == ["app:1", "app:2"]


@pytest.mark.parametrize(("tag", "count"), [("", 2), ("1", 1)])
async def test_a_push_without_a_tag_sends_all_tags(
    engine: Mock, monkeypatch: pytest.MonkeyPatch, tag: str, count: int
) -> None:
    monkeypatch.setattr(images, "push_image", push := AsyncMock(return_value=Mock()))
    await images.push(engine, request(tag=tag), "app")
    assert [it.args[1] for it in push.call_args_list] == TAGS[:count]


async def test_a_commit_adds_to_the_settings_of_the_container() -> None:
    engine = MagicMock()
    engine.container().settings.config = {"Env": ["A=1", "B=1"], "Labels": {"a": "1"}}
    box = engine.container().files().__aenter__.return_value
    box.sandbox.id = "sb-1"
    await images.commit(engine, request({"Env": ["B=2"], "Labels": {"b": "2"}}))
    sent = json.loads(box.connection.call.call_args.args[1].settings_json)
    assert sent == {"Env": ["B=2", "A=1"], "Labels": {"a": "1", "b": "2"}}


async def test_events_of_an_image_are_found_without_its_tag() -> None:
    events = Events()
    events.add("image", "tag", "sha256:1", {"name": "app:1"})
    events.add("container", "start", "1", {"name": "web", "image": "app:1"})
    events.add("container", "start", "2", {"name": "app", "image": "db:1"})
    call = request(filters={"image": ["app"]}, since="1")
    call.cancel_on_disconnect = AsyncMock(side_effect=lambda work: work.close())
    await system.events(Mock(events=events), call)
    assert [it.args[0]["Actor"]["ID"] for it in call.write_json.call_args_list] == ["sha256:1", "1"]


async def test_a_followed_line_has_one_timestamp() -> None:
    output = Output()
    settings = Mock(config={"Tty": True}, log_config={"Type": "local"})
    container = Mock(output=output, status="running", settings=settings)

    async def follow(work: Any) -> None:
        for data in (b"hel", b"lo\nworld\n"):
            await output.add(STDOUT, data)
        output.end()
        await work

    call = request(stdout="1", follow="1", timestamps="1")
    call.cancel_on_disconnect = follow
    await streams.logs(Mock(container=lambda _: container), call, "web")
    words = b"".join(it.args[0] for it in call.write.call_args_list).split()
    assert words[1::2] == [b"hello", b"world"]


async def test_ended_execs_are_forgotten_before_running_ones() -> None:
    engine = Mock(execs={"runs": Mock(exit_code=None), "ended": Mock(exit_code=0)})
    engine.container().execs = deque(engine.execs, maxlen=2)
    engine.container().settings.config = {"WorkingDir": "", "User": ""}
    await streams.create_exec(engine, request({"Cmd": ["true"]}), "web")
    assert "runs" in engine.execs
    assert [*engine.execs] == [*engine.container().execs]


@pytest.mark.parametrize("name", ["default", "host"])
async def test_a_network_cannot_have_the_name_of_a_network_mode(name: str) -> None:
    with pytest.raises(DockerError, match="pre-defined"):
        await networks.create(Mock(), request({"Name": name}))


async def test_an_image_that_is_removed_meanwhile_fails_no_list_or_prune(engine: Mock) -> None:
    engine.containers = {}
    engine.images.get.side_effect = NotFoundError("removed")
    assert not await images.list_all(engine, request(filters={"reference": ["app"]}))
    assert not (await images.prune(engine, request()))["ImagesDeleted"]


@pytest.mark.parametrize("pattern", ["app", f"app@sha256:{'1' * 64}"])
async def test_an_image_that_was_pulled_by_digest_is_found(engine: Mock, pattern: str) -> None:
    reference = str(parse_image(f"app@sha256:{'1' * 64}"))
    engine.images.all.return_value = [pb.Image(references=[reference])]
    assert await images.list_all(engine, request(filters={"reference": [pattern]}))


async def test_a_node_that_keeps_an_image_is_reported(engine: Mock) -> None:
    engine.containers = {}
    failure = pb.NodeFailure(node_name="a", code=14, message="no answer")
    response = pb.DeleteImageResponse(failures=[failure])
    engine.connection.timeout_s = 30
    engine.connection.call = AsyncMock(return_value=response)
    with pytest.raises(PrismError, match="no answer"):
        await images.remove(engine, request(), "app:1")
    response.node_names.append("b")
    await images.remove(engine, request(), "app:1")
    assert "no answer" in engine.warn.call_args.args[0]


async def test_an_invalid_request_creates_no_network(engine: Mock) -> None:
    with pytest.raises(DockerError, match="invalid JSON"):
        await networks.create(engine, request({"Name": "net", "IPAM": {"Config": {}}}))
    engine.networks.add.assert_not_called()


async def test_a_volume_has_its_own_name_after_a_lookup_by_the_other_name(engine: Mock) -> None:
    engine.anonymous = {}
    engine.volumes = {}
    engine.connection.call = AsyncMock(return_value=Volume(name=volume_name("my_data")))
    await volumes.inspect(engine, request(), volume_name("my_data"))
    assert (await volumes.inspect(engine, request(), "my_data"))["Name"] == "my_data"


async def test_info_counts_a_restarting_container(engine: Mock) -> None:
    engine.nodes = AsyncMock(return_value=[])
    engine.architecture = AsyncMock(return_value="amd64")
    engine.containers = {"a": Mock(status="restarting")}
    assert (await system.info(engine, request()))["ContainersStopped"] == 1


async def test_an_id_finds_its_image_although_most_nodes_have_another_with_that_tag() -> None:
    old, new = (pb.Image(digest=f"sha256:{it * 64}", references=TAGS[:1]) for it in "ab")
    pages = MagicMock()
    pages.__aiter__.return_value = [pb.ListImagesResponse(images=[old, new])]
    call = AsyncMock(side_effect=lambda _, asked: old if asked.image == old.digest else new)
    known = Images(Mock(pages=Mock(return_value=pages), call=call))
    assert await known.find(old.digest) == (old.digest, old)
    assert await known.find(new.digest) == (TAGS[0], new)
