"""API servers of Kubernetes: a real one, and one that simulates what the provider needs."""

import re
import shutil
import subprocess
import uuid
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import kubernetes_validate

from prism_cli.access.authority import create_authority, issue
from tests.kubernetes.node import search_path
from tests.rigs.fakes.cloud_service import Answer, Request, Service
from tests.rigs.ports import free_port
from tests.rigs.programs import run_program

#: The token of an administrator.
ADMINISTRATOR = "administrator"
KINDS = {"pods": "Pod", "podtemplates": "PodTemplate", "secrets": "Secret"}
VERBS = {"POST": "create", "GET": "get", "DELETE": "delete", "PATCH": "patch"}
ACCOUNT = "system:serviceaccount:prism:prism-control"


class RefusedError(Exception):
    """An answer with an error: its HTTP status, and the message of Kubernetes."""


class SimulatedApi(Service):
    """Objects in memory. Each must fit the published schema."""

    def __init__(self) -> None:
        #: By type and name.
        self.objects: dict[tuple[str, str], dict[str, Any]] = {}
        #: What a token may do: the rules of its Role. Other tokens are those of administrators.
        self.roles: dict[str, list[dict[str, Any]]] = {}
        #: By verb and type: the answer to the next calls.
        self.refusals: dict[str, RefusedError] = {}

    def answer(self, request: Request) -> Answer:
        try:
            content = self._call(request)
            status = 200
        except RefusedError as error:
            status, message = error.args
            content = {"kind": "Status", "status": "Failure", "message": message, "code": status}
        return Answer(status, content, {"Content-Type": "application/json"})

    def _call(self, request: Request) -> dict[str, Any]:
        body = request.content
        found = re.fullmatch(r"/api/v1/namespaces/prism/(\w+)(?:/([^/]+))?(/status)?", request.path)
        assert found, request.path
        kind = found[1]
        name = found[2] or ""
        verb = VERBS[request.method] if name or request.method != "GET" else "list"
        self._authorize(request, verb, kind, name)
        if refusal := self.refusals.get(f"{verb} {kind}"):
            raise refusal
        if verb == "list":
            terms = request.parameters["labelSelector"].split(",")
            selector = dict(each.split("=") for each in terms)
            items = [
                each
                for (known, _), each in self.objects.items()
                if known == kind and selector.items() <= each["metadata"]["labels"].items()
            ]
            return {"apiVersion": "v1", "kind": f"{KINDS[kind]}List", "items": items}
        if verb == "create":
            return self._create(kind, body)
        if (kind, name) not in self.objects:
            raise RefusedError(404, f'{kind} "{name}" not found')
        known = self.objects[kind, name]
        if verb == "patch":
            known["status"] = {**known["status"], **body["status"]}
        if verb == "delete":
            self._delete(kind, known)
        return known

    def _authorize(self, request: Request, verb: str, kind: str, name: str) -> None:
        token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        if not token:
            raise RefusedError(401, "Unauthorized")
        rules = self.roles.get(token)
        if rules is None or any(
            verb in rule["verbs"]
            and kind in rule["resources"]
            and name in rule.get("resourceNames", [name])
            for rule in rules
        ):
            return
        what = f'{kind} "{name}"' if name else kind
        raise RefusedError(
            403,
            f'{what} is forbidden: User "{ACCOUNT}" cannot {verb} resource "{kind}" '
            'in API group "" in the namespace "prism"',
        )

    def _create(self, kind: str, body: dict[str, Any]) -> dict[str, Any]:
        new = {"apiVersion": "v1", "kind": KINDS[kind], **body}
        kubernetes_validate.validate(new, kubernetes_validate.latest_version(), strict=True)
        name = new["metadata"]["name"]
        if (kind, name) in self.objects:
            raise RefusedError(409, f'{kind} "{name}" already exists')
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        new["metadata"] |= {"uid": str(uuid.uuid4()), "creationTimestamp": now}
        if kind == "pods":
            new["status"] = {"phase": "Pending"}
        if kind == "secrets":
            texts = new.pop("stringData")
            new["data"] = {key: b64encode(text.encode()).decode() for key, text in texts.items()}
        self.objects[kind, name] = new
        return new

    def _delete(self, kind: str, known: dict[str, Any]) -> None:
        if kind == "pods" and known["status"]["phase"] == "Running":
            # The kubelet removes it when its agent has ended.
            known["metadata"].setdefault("deletionTimestamp", "2026-01-01T00:00:00Z")
        else:
            self.remove(known)

    def remove(self, known: dict[str, Any]) -> None:
        """Remove an object with those that it owns."""
        uid = known["metadata"]["uid"]
        for key, each in list(self.objects.items()):
            owners = [owner["uid"] for owner in each["metadata"].get("ownerReferences", ())]
            if each is known or uid in owners:
                del self.objects[key]


@contextmanager
def real_api(directory: Path) -> Iterator[str]:
    """Run etcd and kube-apiserver, and yield the address. No pod gets a machine there.

    The server has a certificate of the authority in `certificates/ca.pem`.
    """
    made = directory / "certificates"
    create_authority(made, 1)
    certificate = issue(made, "control", ["127.0.0.1"], 1)
    etcd = free_port()
    peer = free_port()
    port = free_port()
    storage = f"http://127.0.0.1:{etcd}"
    peers = f"http://127.0.0.1:{peer}"
    (directory / "tokens").write_text(f"{ADMINISTRATOR},administrator,1,system:masters\n")
    key = directory / "accounts.pem"
    run_program("openssl", "genrsa", "-out", key, "2048")
    commands = [
        [
            "etcd",
            f"--data-dir={directory}/etcd",
            "--unsafe-no-fsync",
            "--name=test",
            f"--listen-client-urls={storage}",
            f"--advertise-client-urls={storage}",
            f"--listen-peer-urls={peers}",
            f"--initial-advertise-peer-urls={peers}",
            f"--initial-cluster=test={peers}",
        ],
        [
            "kube-apiserver",
            f"--etcd-servers={storage}",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={made}/control-key.pem",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={port}",
            "--allow-privileged",
            f"--token-auth-file={directory}/tokens",
            "--authorization-mode=RBAC",
            "--disable-admission-plugins=ServiceAccount",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
        ],
    ]
    with ExitStack() as stack:
        for command in commands:
            program = shutil.which(command[0], path=search_path())
            assert program is not None
            log = stack.enter_context((directory / f"{command[0]}.log").open("wb"))
            process = stack.enter_context(
                subprocess.Popen([program, *command[1:]], stdout=log, stderr=log)
            )
            stack.callback(process.kill)
        yield f"https://127.0.0.1:{port}"
