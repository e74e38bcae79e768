"""A use of each public method of the asynchronous SDK, for `test_interruptions.py`."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from prism.history.v1 import history_pb2
from prism.image.v1 import image_pb2
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import files_pb2

from prism_client import AsyncPrism, AsyncSandbox, Submission
from prism_client.aio.grading import SubmittedFile
from tests.rigs.fakes.prism import FakePrism

#: The content of the directory `in`, which no call changes.
INPUT = {
    "a": "data",
    "Dockerfile": "FROM base AS one\nCOPY a /\nFROM one\nCOPY --from=one /a /b\nRUN true\n",
    "compose.yaml": """
        name: app
        services:
          db: {image: db, command: serve, healthcheck: {test: [CMD, check]}}
          web: {image: web, depends_on: {db: {condition: service_healthy}}}
    """,
}
SUBMISSION = Submission("ready", "", {"/b": SubmittedFile(b"data", False)}, [], ["/c"], [])


def fill(cluster: FakePrism) -> None:
    """Give a cluster the objects that the calls use."""
    cluster.put("old", usage={})
    cluster.inside("a").write_text("data")
    cluster.steps = [history_pb2.Step(number=1)]
    change = files_pb2.Change(
        path="/a", type=files_pb2.CHANGE_TYPE_ADDED, file_type=pb.FILE_TYPE_REGULAR
    )
    node = node_pb2.Node(name="one", state=node_pb2.NODE_STATE_READY, pulls_images=True)
    cluster.answers |= {
        "ExportImage": [image_pb2.ExportImageResponse(data=b"data")] * 2,
        "GetExec": pb.ExecInfo(running=True),
        "GetImage": image_pb2.Image(config_json='{"config": {}}'),
        "ImportImage": image_pb2.ImportImageResponse(images=[image_pb2.Image()]),
        "ListChanges": [files_pb2.ListChangesResponse(changes=[change])],
        "ListNodes": node_pb2.ListNodesResponse(nodes=[node]),
        "ReadChanges": [files_pb2.ReadChangesResponse(data=bytes(512))] * 2,
    }


class Objects:
    """The objects whose methods are called."""

    async def open(self, prism: AsyncPrism) -> None:
        self.prism = prism
        self.sandbox = await prism.connect("old")
        self.files = self.sandbox.files
        self.snapshot = await prism.snapshots.open("ready")

    async def command(self, use: Callable[[Any], Awaitable[object]]) -> None:
        await within(self.sandbox.start_exec("cat", terminal=(24, 80)), use)


async def work(_opened: object) -> float:
    await asyncio.sleep(0.1)  # virtual time
    return 1.0


async def within(manager: Any, use: Callable[[Any], Awaitable[object]] = work) -> None:
    async with manager as opened:
        await use(opened)


async def then(first: Awaitable[Any], use: Callable[[Any], Awaitable[object]]) -> None:
    await use(await first)


async def read_one(items: Any) -> None:
    async for _ in items:
        break


#: The calls write local files only to the directory `out`.
CALLS: dict[str, Callable[[Objects], Awaitable[Any]]] = {
    "AsyncDiff.patch": lambda it: then(it.sandbox.diff(), lambda diff: diff.patch()),
    "AsyncDiff.save": lambda it: then(it.sandbox.diff(), lambda diff: diff.save("out/a")),
    "AsyncExec.__aiter__": lambda it: it.command(read_one),
    "AsyncExec.close_stdin": lambda it: it.command(lambda process: process.close_stdin()),
    "AsyncExec.communicate": lambda it: it.command(lambda process: process.communicate("a")),
    "AsyncExec.kill": lambda it: it.command(lambda process: process.kill()),
    "AsyncExec.lines": lambda it: it.command(lambda process: read_one(process.lines())),
    "AsyncExec.resize": lambda it: it.command(lambda process: process.resize(1, 1)),
    "AsyncExec.wait": lambda it: it.command(lambda process: process.wait()),
    "AsyncExec.write": lambda it: it.command(lambda process: process.write("a")),
    "AsyncFileWatch.__aiter__": lambda it: within(it.files.watch("/"), read_one),
    "AsyncFileWatch.close": lambda it: within(it.files.watch("/"), lambda watch: watch.close()),
    "AsyncFiles.download": lambda it: it.files.download("/workspace", "out"),
    "AsyncFiles.exists": lambda it: it.files.exists("a"),
    "AsyncFiles.list": lambda it: it.files.list("/"),
    "AsyncFiles.make_directory": lambda it: it.files.make_directory("b"),
    "AsyncFiles.move": lambda it: it.files.move("a", "b"),
    "AsyncFiles.read": lambda it: it.files.read("a"),
    "AsyncFiles.read_bytes": lambda it: it.files.read_bytes("a"),
    "AsyncFiles.remove": lambda it: it.files.remove("a"),
    "AsyncFiles.stat": lambda it: it.files.stat("a"),
    "AsyncFiles.upload": lambda it: it.files.upload("in", "b"),
    "AsyncFiles.watch": lambda it: within(it.files.watch("a")),
    "AsyncFiles.write": lambda it: it.files.write("a", "data"),
    "AsyncHistories.annotate": lambda it: it.prism.histories.annotate("old", scores={"a": 1}),
    "AsyncHistories.delete": lambda it: it.prism.histories.delete("old"),
    "AsyncHistories.get": lambda it: it.prism.histories.get("old"),
    "AsyncHistories.list": lambda it: it.prism.histories.list(),
    "AsyncImages.delete": lambda it: it.prism.images.delete("a"),
    "AsyncImages.import_dir": lambda it: it.prism.images.import_dir("in", "a:1"),
    "AsyncImages.list": lambda it: it.prism.images.list(),
    "AsyncImages.pull": lambda it: it.prism.images.pull("a"),
    "AsyncImages.warm": lambda it: it.prism.images.warm(["a", "b"], jobs=2),
    "AsyncPrism.build": lambda it: it.prism.build("in", "a:1"),
    "AsyncPrism.close": lambda it: it.prism.close(),
    "AsyncPrism.compose": lambda it: within(it.prism.compose("in")),
    "AsyncPrism.connect": lambda it: within(it.prism.connect("old")),
    "AsyncPrism.create": lambda it: within(it.prism.create(snapshot="ready")),
    "AsyncPrism.create_grader": lambda it: it.prism.create_grader(SUBMISSION),
    "AsyncPrism.create_many": lambda it: it.prism.create_many(2),
    "AsyncPrism.delete_many": lambda it: it.prism.delete_many([it.sandbox]),
    "AsyncPrism.grade": lambda it: it.prism.grade(work, SUBMISSION),
    "AsyncPrism.history": lambda it: it.prism.history("old"),
    "AsyncPrism.regions": lambda it: it.prism.regions(),
    "AsyncPrism.rollout": lambda it: it.prism.rollout(work, history="1d"),
    "AsyncPrism.sandboxes": lambda it: it.prism.sandboxes(all_regions=True),
    "AsyncPrism.watch": lambda it: read_one(it.prism.watch()),
    "AsyncRecordings.delete": lambda it: it.prism.recordings.delete("a"),
    "AsyncRecordings.export": lambda it: it.prism.recordings.export("a", "out/a"),
    "AsyncRecordings.get": lambda it: it.prism.recordings.get("a"),
    "AsyncRecordings.import_": lambda it: it.prism.recordings.import_("in/a", "new"),
    "AsyncRecordings.list": lambda it: it.prism.recordings.list(),
    "AsyncSandbox.allow": lambda it: it.sandbox.allow("example.com"),
    "AsyncSandbox.attach": lambda it: within(it.sandbox.attach("ex-1")),
    "AsyncSandbox.commit": lambda it: it.sandbox.commit("a:1"),
    "AsyncSandbox.connect": lambda it: AsyncSandbox.connect("old"),
    "AsyncSandbox.connections": lambda it: it.sandbox.connections(),
    "AsyncSandbox.create": lambda it: AsyncSandbox.create(),
    "AsyncSandbox.delete": lambda it: it.sandbox.delete(),
    "AsyncSandbox.diff": lambda it: it.sandbox.diff(),
    "AsyncSandbox.exec": lambda it: then(
        it.sandbox.exec("true"), lambda _: it.sandbox.exec("cat", input="a")
    ),
    "AsyncSandbox.execs": lambda it: it.sandbox.execs(),
    "AsyncSandbox.explain": lambda it: it.sandbox.explain(),
    "AsyncSandbox.fork": lambda it: it.sandbox.fork(2),
    "AsyncSandbox.forward": lambda it: within(it.sandbox.forward(80)),
    "AsyncSandbox.history": lambda it: it.sandbox.history(),
    "AsyncSandbox.info": lambda it: it.sandbox.info(),
    "AsyncSandbox.pause": lambda it: it.sandbox.pause(),
    "AsyncSandbox.restart": lambda it: it.sandbox.restart(),
    "AsyncSandbox.restore": lambda it: it.sandbox.restore("ready"),
    "AsyncSandbox.resume": lambda it: it.sandbox.resume(),
    "AsyncSandbox.reverse_forward": lambda it: within(it.sandbox.reverse_forward(80)),
    "AsyncSandbox.run_agent": lambda it: it.sandbox.run_agent(["codex", "exec"], "Count."),
    "AsyncSandbox.snapshot": lambda it: it.sandbox.snapshot(),
    "AsyncSandbox.start": lambda it: it.sandbox.start(),
    "AsyncSandbox.start_exec": lambda it: within(it.sandbox.start_exec("true")),
    "AsyncSandbox.stop": lambda it: it.sandbox.stop(),
    "AsyncSandbox.submission": lambda it: it.sandbox.submission("ready", ["/"]),
    "AsyncSandbox.update": lambda it: it.sandbox.update(ttl=60),
    "AsyncSandbox.url": lambda it: it.sandbox.url(80, public=False),
    "AsyncSandbox.usage": lambda it: it.sandbox.usage(),
    "AsyncSecrets.create": lambda it: it.prism.secrets.create("a", "value"),
    "AsyncSecrets.delete": lambda it: it.prism.secrets.delete("a"),
    "AsyncSecrets.list": lambda it: it.prism.secrets.list(),
    "AsyncSnapshot.diff": lambda it: it.snapshot.diff(),
    "AsyncSnapshotFiles.download": lambda it: it.snapshot.files.download("a", "out"),
    "AsyncSnapshotFiles.exists": lambda it: it.snapshot.files.exists("a"),
    "AsyncSnapshotFiles.list": lambda it: it.snapshot.files.list("/"),
    "AsyncSnapshotFiles.read": lambda it: it.snapshot.files.read("a"),
    "AsyncSnapshotFiles.read_bytes": lambda it: it.snapshot.files.read_bytes("a"),
    "AsyncSnapshotFiles.stat": lambda it: it.snapshot.files.stat("a"),
    "AsyncSnapshots.delete": lambda it: it.prism.snapshots.delete("ready"),
    "AsyncSnapshots.get": lambda it: it.prism.snapshots.get("ready"),
    "AsyncSnapshots.list": lambda it: it.prism.snapshots.list(),
    "AsyncSnapshots.open": lambda it: it.prism.snapshots.open("ready"),
    "AsyncSnapshots.pull": lambda it: it.prism.snapshots.pull("ready"),
    "AsyncStep.diff": lambda it: then(it.sandbox.history(), lambda steps: steps[0].diff()),
    "AsyncVolumes.create": lambda it: it.prism.volumes.create("a"),
    "AsyncVolumes.delete": lambda it: it.prism.volumes.delete("a"),
    "AsyncVolumes.get": lambda it: it.prism.volumes.get("a"),
    "AsyncVolumes.list": lambda it: it.prism.volumes.list(),
}
#: The methods without an entry in CALLS, and why they need none.
EXEMPT = {
    "AsyncExec.__aenter__": "it awaits nothing",
    "AsyncExec.__aexit__": "the entry for AsyncSandbox.start_exec runs it",
    "AsyncFileWatch.__aenter__": "it awaits nothing",
    "AsyncFileWatch.__aexit__": "the entry for AsyncFiles.watch runs it",
    "AsyncPrism.__aenter__": "it awaits nothing",
    "AsyncPrism.__aexit__": "it only calls close",
    "AsyncSandbox.__aenter__": "it awaits nothing",
    "AsyncSandbox.__aexit__": "the entry for AsyncPrism.create runs it",
}
