"""Which volumes and sandboxes the E2B API for volumes deletes, and which requests it refuses."""

from unittest.mock import AsyncMock, Mock

import pytest
from prism.access.v1.access_pb2 import Caller
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.volume.v1.volume_pb2 import Volume

from prism_contract.errors import NotFoundError, TooManyCallsError
from prism_gateway.e2b.volumes import contents, host
from prism_gateway.e2b.volumes.names import project_of
from prism_gateway.e2b.volumes.service import Volumes

VOLUME = Volume(id="vol-1", name="data")


@pytest.mark.parametrize("method", ["GET", "DELETE"])
async def test_an_id_of_another_project_does_not_name_the_callers_volume(method: str) -> None:
    answers = {"GetCallerRequest": Caller(project="production"), "GetVolumeRequest": VOLUME}
    connection = AsyncMock()
    connection.call.side_effect = lambda _, request: answers.get(request.DESCRIPTOR.name)
    routes = Volumes(lambda _: connection, Mock()).routes()
    [route] = (it for it in routes if it.path == "/volumes/{id}" and method in (it.methods or ()))
    with pytest.raises(NotFoundError):
        await route.endpoint(Mock(path_params={"id": "staging.data"}, query_params={}, scope={}))


@pytest.mark.parametrize("volume_id", ["é.data", "a\n.data"])
def test_an_invalid_project_in_an_id_is_not_sent_to_the_cluster(volume_id: str) -> None:
    with pytest.raises(NotFoundError):
        project_of(volume_id)


@pytest.mark.parametrize(
    "state", [pb.SANDBOX_STATE_LOST, pb.SANDBOX_STATE_STOPPED, pb.SANDBOX_STATE_PAUSED]
)
async def test_a_sandbox_that_cannot_serve_files_is_deleted_by_id_and_replaced(
    monkeypatch: pytest.MonkeyPatch, state: pb.SandboxState
) -> None:
    connection = AsyncMock()
    connection.call.return_value = pb.Sandbox(id="old", name="files-vol-1", state=state)
    monkeypatch.setattr(host, "wait_until", AsyncMock())
    monkeypatch.setattr(host, "start_sandbox", AsyncMock(return_value=(None, pb.Sandbox(id="new"))))
    assert (await host.open_volume(connection, VOLUME, "busybox")).id == "new"
    assert connection.call.call_args.args[1].sandbox == "old"


@pytest.mark.parametrize("method", ["GET", "PUT"])
async def test_transfers_count_for_the_limit_of_requests_of_their_project(
    monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    monkeypatch.setattr(contents, "find_volume", AsyncMock(return_value=VOLUME))
    monkeypatch.setattr(host, "open_volume", AsyncMock(return_value=pb.Sandbox(id="sb-1")))
    cluster = Mock()
    cluster.charge.side_effect = TooManyCallsError("the limit is reached")
    routes = contents.VolumeContents(cluster, AsyncMock()).routes()
    [route] = (it for it in routes if it.path.endswith("/file") and method in (it.methods or ()))
    scope = {
        "type": "http",
        "method": method,
        "path_params": {"id": "data"},
        "query_string": b"path=a&force=true" if method == "PUT" else b"path=a",
        "headers": [(b"authorization", b"Bearer token")],
    }
    with pytest.raises(TooManyCallsError):
        await route.app(scope, AsyncMock(), AsyncMock())


async def test_a_listing_counts_for_the_limit_of_requests_of_its_project(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(contents, "find_volume", AsyncMock(return_value=VOLUME))
    cluster = Mock()
    cluster.charge.side_effect = TooManyCallsError("the limit is reached")
    routes = contents.VolumeContents(cluster, AsyncMock()).routes()
    route = next(it for it in routes if it.path.endswith("/dir"))
    headers = {"authorization": "Bearer token"}
    request = Mock(headers=headers, path_params={"id": "data"}, query_params={}, scope={})
    with pytest.raises(TooManyCallsError):
        await route.endpoint(request)
