"""Runs agents as pods of Kubernetes. Each node is a pod with the same name.

The only option, `template`, names a PodTemplate in the namespace of the control node. Clients of
the API choose the options, but must not choose an image, or what a pod sees of its machine.

The first container gets PRISM_NAME and PRISM_CONTROL. With TLS, the volume `tls` has the first
certificate of the agent, in a secret that Kubernetes deletes together with the pod.
"""

import copy
import json
import re
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from secrets import token_hex
from typing import Any, Final

from prism_control.scaling.clouds.options import check_options

_NAMESPACE: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")
_ENDED: Final = ("Succeeded", "Failed")
_STARTING: Final = ("ContainerCreating", "PodInitializing")
#: An autoscaler needs this time to add a machine for a pod.
_SCHEDULING_TIMEOUT: Final = timedelta(minutes=3)
#: The connect timeout and the read timeout. The client tries some calls four times, and must end
#: before the cluster gives up.
_TIMEOUTS_S: Final = (5.0, 20.0)


class _Namespace:
    """The pods of a node group.

    Args:
        api: The module `kubernetes.client`.
        name: The namespace.
        given: The provider's input; see `scaling.provider`.
    """

    def __init__(self, api: Any, name: str, given: dict[str, Any]) -> None:
        self._api = api
        self._name = name
        self._given = given
        self._core = api.CoreV1Api()
        self._labels = {"prism-cluster": given["cluster"], "prism-group": given["group"]}

    def _pods(self) -> list[Any]:
        """Return the pods of the group, including those that have ended."""
        selector = ",".join(f"{key}={value}" for key, value in self._labels.items())
        response = self._core.list_namespaced_pod(
            self._name, label_selector=selector, _request_timeout=_TIMEOUTS_S
        )
        return list(response.items)

    def show(self) -> None:
        """Print the names of the pods that run or start, and why one cannot start."""
        pods = [
            pod
            for pod in self._pods()
            if pod.status.phase not in _ENDED and pod.metadata.deletion_timestamp is None
        ]
        problems = filter(None, map(self._problem, pods))
        print(*(pod.metadata.name for pod in pods), *(f"! {each}" for each in problems), sep="\n")

    def _problem(self, pod: Any) -> str | None:
        """Return why a pod cannot start; None means that it runs, or needs more time."""
        name = pod.metadata.name
        for each in pod.status.conditions or ():
            waits = each.type == "PodScheduled" and each.reason == "Unschedulable"
            if waits and datetime.now(UTC) - each.last_transition_time > _SCHEDULING_TIMEOUT:
                reason = (each.message or "").split(". ")[0].rstrip(".")
                return f"Kubernetes has no machine for the pod {name}: {reason}"
        for each in pod.status.container_statuses or ():
            waiting = each.state and each.state.waiting
            if waiting and waiting.reason == "CrashLoopBackOff":
                return f"the pod {name} keeps crashing: see `{self._kubectl('logs', name)}`"
            if waiting and waiting.reason not in _STARTING:
                command = self._kubectl("describe pod", name)
                return f"cannot start the image {each.image} ({waiting.reason}): see `{command}`"
        return None

    def _kubectl(self, command: str, name: str) -> str:
        return f"kubectl -n {self._name} {command} {name}"

    def start(self) -> None:
        """Create pods with the given names."""
        template = self._core.read_namespaced_pod_template(
            self._given["options"]["template"], self._name, _request_timeout=_TIMEOUTS_S
        )
        pods = self._pods()
        self._delete([pod for pod in pods if pod.status.phase in _ENDED])
        existing = {pod.metadata.name for pod in pods if pod.status.phase not in _ENDED}
        for name in self._given["names"]:
            if name not in existing:
                self._create(template, name)

    def _create(self, template: Any, name: str) -> None:
        tls = self._given.get("tls", {}).get(name)
        # Kubernetes may still have the secret of an earlier pod with this name.
        secret = f"{name}-{token_hex(4)}"
        pod = self._core.create_namespaced_pod(
            self._name,
            self._pod(template, name, secret if tls else ""),
            _request_timeout=_TIMEOUTS_S,
        )
        if not tls:
            return
        files = {"ca.crt": tls["ca"], "tls.crt": tls["cert"], "tls.key": tls["key"]}
        metadata = self._metadata(secret, pod, "Pod", self._labels)
        try:
            self._core.create_namespaced_secret(
                self._name,
                self._api.V1Secret(metadata=metadata, string_data=files),
                _request_timeout=_TIMEOUTS_S,
            )
        except Exception:
            # Without its secret, the pod would wait forever.
            self._delete([pod])
            raise

    def _pod(self, template: Any, name: str, secret: str) -> Any:
        """Return a new pod.

        Args:
            template: The PodTemplate.
            name: Name of the node.
            secret: Name of the secret with its certificate; empty means that the template has one.
        """
        api = self._api
        base = template.template
        labels = {**((base.metadata and base.metadata.labels) or {}), **self._labels}
        # A DaemonSet would take over a pod without a controller, if the labels fit.
        metadata = self._metadata(name, template, "PodTemplate", labels)
        metadata.annotations = base.metadata and base.metadata.annotations
        spec = copy.deepcopy(base.spec)
        variables = {"PRISM_NAME": name, "PRISM_CONTROL": ",".join(self._given["control"])}
        spec.containers[0].env = [
            *(spec.containers[0].env or ()),
            *(api.V1EnvVar(name=key, value=value) for key, value in variables.items()),
        ]
        if secret:
            source = api.V1SecretVolumeSource(secret_name=secret, default_mode=0o400)
            others = [each for each in spec.volumes or () if each.name != "tls"]
            spec.volumes = [*others, api.V1Volume(name="tls", secret=source)]
        return api.V1Pod(metadata=metadata, spec=spec)

    def _metadata(self, name: str, owner: Any, kind: str, labels: dict[str, str]) -> Any:
        """Return the metadata of an object that Kubernetes deletes together with its owner."""
        reference = self._api.V1OwnerReference(
            api_version="v1",
            kind=kind,
            name=owner.metadata.name,
            uid=owner.metadata.uid,
            controller=True,
        )
        return self._api.V1ObjectMeta(name=name, labels=labels, owner_references=[reference])

    def stop(self) -> None:
        """Delete the pods with the given names. Each pod gets its full grace period."""
        self._delete([pod for pod in self._pods() if pod.metadata.name in self._given["names"]])

    def _delete(self, pods: list[Any]) -> None:
        for pod in pods:
            try:
                self._core.delete_namespaced_pod(
                    pod.metadata.name, self._name, _request_timeout=_TIMEOUTS_S
                )
            except self._api.ApiException as error:
                if error.status != 404:
                    raise


def _explain(error: Any, namespace: str) -> str:
    """Return why Kubernetes refused a call, in one sentence."""
    try:
        message = str(json.loads(error.body)["message"])
    except (KeyError, TypeError, ValueError):
        message = str(error.reason)
    if error.status == 401:
        return "Kubernetes does not accept the credentials of this control node"
    if match := re.search(r'cannot (\w+) resource "(\w+)"', message):
        return f"this control node may not {match[1]} {match[2]} in the namespace {namespace}"
    if "violates PodSecurity" in message:
        return (
            f"the namespace {namespace} does not allow privileged pods: run `kubectl label "
            f"namespace {namespace} pod-security.kubernetes.io/enforce=privileged --overwrite`"
        )
    if quota := message.partition("exceeded quota: ")[2]:
        return f"the namespace {namespace} has reached its quota {quota}"
    return f"Kubernetes refused a call: {message}"


def main() -> None:
    """Carry out a command of `prism_control.scaling.provider`."""
    given = json.load(sys.stdin)
    check_options(given["options"], ("template",), ())
    if not re.fullmatch(r"[a-z0-9]([-.a-z0-9]*[a-z0-9])?", given["options"].get("template", "")):
        raise SystemExit("the option `template` must be the name of a PodTemplate")
    try:
        from kubernetes import client, config
        from urllib3.exceptions import HTTPError
    except ImportError:
        raise SystemExit(
            "the Kubernetes client is missing: install it with "
            f"`pip --python {sys.executable} install kubernetes`"
        ) from None
    try:
        if _NAMESPACE.exists():
            config.load_incluster_config()
            name = _NAMESPACE.read_text(encoding="ascii").strip()
        else:
            config.load_kube_config()
            name = config.list_kube_config_contexts()[1]["context"].get("namespace", "default")
        namespace = _Namespace(client, name, given)
        {"list": namespace.show, "start": namespace.start, "stop": namespace.stop}[sys.argv[1]]()
    except config.ConfigException as error:
        raise SystemExit(
            f"no access to Kubernetes: set KUBECONFIG in /etc/prism/prismd.env ({error})"
        ) from None
    except client.ApiException as error:
        raise SystemExit(_explain(error, name)) from None
    except HTTPError:
        host = client.Configuration.get_default_copy().host
        raise SystemExit(f"Kubernetes does not answer at {host}") from None


if __name__ == "__main__":
    main()
