"""The requests that `make compare-api` sends to Docker and to Prism."""

from typing import Any

from tests.docker_parity.client import Client
from tests.docker_parity.images import base_images
from tests.rigs.image_builder import file, layer

_SERVER = "trap 'exit 3' TERM; trap : USR1; echo out; echo err >&2; touch /up; while :; do sleep 1000 & wait; done"  # noqa: E501


def send_all(it: Client) -> None:
    """Use each route with its parameters."""
    for name in ("base", "service"):
        it.ask("load", "POST /images/load", base_images()[name], quiet=1)
    for part in (_networks, _volumes, _containers, _execs, _files, _lists, _images, _ends):
        part(it)


def _networks(it: Client) -> None:
    body = {"Name": "net", "Labels": {"a": "1"}}
    it.ask("network-create", "POST /networks/create", body)
    it.ask("network-create twice", "POST /networks/create", body)
    it.ask("network", "GET /networks/net")
    it.ask("network scope", "GET /networks/net", scope="swarm")
    it.ask("network missing", "GET /networks/no")
    it.ask("networks", "GET /networks", filters={"label": ["a=1"]})
    it.ask("network-create other", "POST /networks/create", {"Name": "other", "Internal": True})


def _volumes(it: Client) -> None:
    it.ask("volume create", "POST /volumes/create", {"Name": "data", "Labels": {"a": "1"}})
    it.ask("volume", "GET /volumes/data")
    it.ask("volume missing", "GET /volumes/no")
    it.ask("volumes", "GET /volumes", filters={"dangling": ["true"]})


def _containers(it: Client) -> None:
    labeled = {"Type": "volume", "Source": "more", "Target": "/more"}
    body = {
        "Image": "base",
        "Cmd": ["sh", "-c", _SERVER],
        "Env": ["A=1"],
        "Labels": {"a": "1"},
        "ExposedPorts": {"80/tcp": {}, "81/tcp": {}},
        "Volumes": {"/anonymous": {}},
        "HostConfig": {
            "NetworkMode": "net",
            "Binds": ["data:/data", f"{it.directory}:/bound:ro"],
            "Mounts": [labeled | {"VolumeOptions": {"Labels": {"b": "2"}}}],
            "Tmpfs": {"/t": ""},
            "PortBindings": {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": str(it.port)}]},
            "Memory": 128 << 20,
            "PidsLimit": 100,
        },
        "NetworkingConfig": {"EndpointsConfig": {"net": {"Aliases": ["www"]}}},
    }
    create = "POST /containers/create"
    it.ask("create", create, body, name="box")
    it.ask("create twice", create, {"Image": "base"}, name="box")
    it.ask("create no-image", create, {"Image": "no"})
    it.ask("create platform", create, {"Image": "base"}, platform="linux/s390x")
    both = {"AutoRemove": True, "RestartPolicy": {"Name": "always"}}
    it.ask("create rm-restart", create, {"Image": "base", "HostConfig": both}, name="both")
    it.send("DELETE /containers/both")
    it.ask("volume of-mount", "GET /volumes/more")
    for verb in ("connect", "disconnect"):
        it.ask(verb, f"POST /networks/other/{verb}", {"Container": "box"})
    it.ask("container created", "GET /containers/box/json")
    it.ask("start", "POST /containers/box/start")
    it.ask("start twice", "POST /containers/box/start")
    _exec(it, "up", "sh", "-c", "until test -e /up; do sleep 0.1; done; ln -s etc/group /link")
    it.ask("container running", "GET /containers/box/json", size=1)
    it.ask("container missing", "GET /containers/no/json")
    it.ask("network used", "GET /networks/net")
    it.ask("top", "GET /containers/box/top")
    it.ask("stats", "GET /containers/box/stats", stream=0, **{"one-shot": 1})
    it.ask("logs", "GET /containers/box/logs", stdout=1, timestamps=1)
    it.ask("logs until", "GET /containers/box/logs", stderr=1, until=1)
    it.ask("logs no-stream", "GET /containers/box/logs")
    it.ask("attach", "POST /containers/box/attach", logs=1, stderr=1)
    it.ask("update", "POST /containers/box/update", {"PidsLimit": 200})
    closed = {"HostConfig": {"NetworkMode": "none"}}
    it.ask("create job", create, {"Image": "service", "Cmd": ["false"], **closed}, name="job")
    it.ask("start job", "POST /containers/job/start")
    it.ask("wait", "POST /containers/job/wait")
    it.ask("container exited", "GET /containers/job/json")
    for name, own in (("no-user", {"User": "ghost"}), ("no-program", {"Cmd": ["ghost"]})):
        it.send(create, {"Image": "base", **closed, **own}, name=name)
        it.ask(f"start {name}", f"POST /containers/{name}/start")
        it.ask(f"wait {name}", f"POST /containers/{name}/wait")
        it.send(f"DELETE /containers/{name}")
    it.ask("ping", "GET /_ping")
    it.ask("version", "GET /version")
    it.ask("info", "GET /info")


def _exec(it: Client, name: str, *argv: str, **fields: Any) -> None:
    body = {"Cmd": argv, "AttachStdout": True, "AttachStderr": True, **fields}
    key = it.ask(f"exec-create {name}", "POST /containers/box/exec", body)["Id"]
    it.ask(f"exec-start {name}", f"POST /exec/{key}/start", {"Tty": fields.get("Tty", False)})
    it.ask(f"exec {name}", f"GET /exec/{key}/json")


def _execs(it: Client) -> None:
    script = "id; pwd; echo $A $B $HOME; exit 4"
    _exec(it, "options", "sh", "-c", script, User="app", WorkingDir="/tmp", Env=["B=2"])
    _exec(it, "terminal", "stty", "size", Tty=True, ConsoleSize=[30, 90])
    _exec(it, "no-user", "true", User="ghost")
    _exec(it, "no-group", "true", User="app:ghost")
    _exec(it, "no-directory", "true", WorkingDir="/ghost")
    _exec(it, "no-program", "ghost")
    _exec(it, "no-path", "/ghost")
    _exec(it, "not-executable", "/etc/passwd")
    it.ask("exec-create exited", "POST /containers/job/exec", {"Cmd": ["true"]})
    it.ask("exec missing", "GET /exec/no/json")
    it.ask("resize exited", "POST /containers/job/resize", h=1, w=1)


def _files(it: Client) -> None:
    archive = layer([file("new", "text", 0o4750, owner=33)])
    path = "/containers/box/archive"
    for target in ("/opt", "/no", "/etc/group"):
        it.ask(f"put {target}", f"PUT {path}", archive, path=target)
    over = layer([file("home", "")])
    it.ask("put directory", f"PUT {path}", over, path="/", noOverwriteDirNonDir=1)
    for source in ("/opt/new", "/opt", "/opt/.", "/link", "/lib/", "/tmp", "/no"):
        it.ask(f"get {source}", f"GET {path}", path=source)
    for name in ("box", "job"):
        path = f"/containers/{name}/archive"
        it.ask(f"put owner-{name}", f"PUT {path}", archive, path="/opt", copyUIDGID=1)
        it.ask(f"get owner-{name}", f"GET {path}", path="/opt/new")
    it.ask("changes", "GET /containers/job/changes")


def _lists(it: Client) -> None:
    it.ask("containers", "GET /containers/json", all=1, size=1)
    it.ask("containers limit", "GET /containers/json", only="Names", limit=1)
    for text in (
        "ancestor=base",
        "before=job",
        "since=box",
        "exited=1",
        "expose=81",
        "expose=70-80/tcp",
        f"publish={it.port}",
        "publish=80",
        "health=none",
        "is-task=false",
        "label=a=1",
        "name=^/b",
        "network=net",
        "status=exited",
        "status=wrong",
        "volume=data",
        "wrong=1",
    ):
        key, _, value = text.partition("=")
        filters = {key: [value]}
        it.ask(f"containers {text}", "GET /containers/json", only="Names", all=1, filters=filters)


def _images(it: Client) -> None:
    it.ask("image", "GET /images/service/json")
    it.ask("image missing", "GET /images/no/json")
    it.ask("images", "GET /images/json", filters={"reference": ["serv*"]})
    it.ask("history", "GET /images/service/history")
    it.ask("tag", "POST /images/base/tag", repo="second", tag="1")
    it.ask("rmi tag", "DELETE /images/second:1")
    it.ask("rmi used", "DELETE /images/base")
    it.ask("commit", "POST /commit", container="job", repo="kept", changes="ENV C=3", author="me")
    it.ask("image committed", "GET /images/kept/json")
    it.ask("import", "POST /images/create", layer([file("a", "")]), fromSrc="-", repo="flat")
    context = layer([file("Dockerfile", "FROM base\nARG A\nENV B=$A\nCOPY Dockerfile /")])
    it.ask("build", "POST /build", context, t="built", q=1, buildargs={"A": "1"}, labels={"c": "3"})
    it.ask("image built", "GET /images/built/json")
    for text in ("label=c=3", "since=flat", "before=flat", "until=1000", "dangling=true"):
        key, _, value = text.partition("=")
        filters = {key: [value], "reference": ["built", "kept"]}
        it.ask(f"images {text}", "GET /images/json", only="RepoTags", filters=filters)


def _ends(it: Client) -> None:
    for verb in ("pause", "unpause"):
        it.ask(verb, f"POST /containers/box/{verb}")
        it.ask(f"{verb} twice", f"POST /containers/box/{verb}")
    it.ask("kill", "POST /containers/box/kill", signal="USR1")
    it.ask("kill exited", "POST /containers/job/kill")
    it.ask("rename", "POST /containers/job/rename", name="done")
    it.ask("rm running", "DELETE /containers/box")
    it.ask("volume-rm used", "DELETE /volumes/data")
    it.ask("network-rm used", "DELETE /networks/net")
    it.ask("stop", "POST /containers/box/stop", t=30)
    it.ask("wait stopped", "POST /containers/box/wait")
    it.ask("restart", "POST /containers/box/restart")
    it.ask("rm link", "DELETE /containers/box", link=1, force=1)
    it.ask("rm", "DELETE /containers/box", force=1, v=1)
    for kind in ("containers", "networks", "images"):
        it.ask(f"prune old-{kind}", f"POST /{kind}/prune", filters={"until": ["1h"]})
    for kind in ("containers", "networks"):
        it.ask(f"prune {kind}", f"POST /{kind}/prune", filters={"label": ["a"]})
    it.ask("prune volumes", "POST /volumes/prune", filters={"all": ["true"], "label": ["a"]})
    it.ask("volume-rm", "DELETE /volumes/more")
    it.ask("network-rm", "DELETE /networks/other")
    period = {"since": 1, "until": it.now()}
    it.ask("events job", "GET /events", filters={"container": ["job"], "event": ["die"]}, **period)
    for kind, name in (("container", "job"), ("volume", "data"), ("network", "net")):
        it.ask(f"events {kind}", "GET /events", only="Action", filters={kind: [name]}, **period)
