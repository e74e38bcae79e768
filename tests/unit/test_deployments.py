"""The files in deploy/ for containers and Kubernetes use flags and variables that exist."""

import re
from pathlib import Path

import click
import kubernetes_validate
import pytest
import yaml

from prism_agent.main import command as agent
from prism_contract.names import validate_name
from prism_control.main import command as control
from prism_gateway.main import command as gateway
from tests.rigs.helm import CHART, DEPLOY, render, run_helm
from tests.rigs.programs import ProgramError, run_program

DAEMONS = {"prismd": control, "prism-agent": agent, "prism-gateway": gateway}
TEMPLATES = {"prismd": "control.yaml", "prism-agent": "agent.yaml", "prism-gateway": "gateway.yaml"}
#: Read by the client library, which the gateway uses.
CLIENT_VARIABLES = {"PRISM_TOKEN", "PRISM_GATEWAY"}


def flags_of(command: click.Command) -> set[str]:
    return {flag for option in command.params for flag in option.opts if flag.startswith("--")}


def unknown(text: str, command: click.Command) -> set[str]:
    """Return the flags and variables in a text that the command does not have."""
    flags = set(re.findall(r"(?<![\w-])--[a-z][a-z-]+", text))
    variables = set(re.findall(r"(?<!\$\{)\bPRISM_[A-Z_]+\b", text)) - CLIENT_VARIABLES
    flags |= {"--" + name[len("PRISM_") :].lower().replace("_", "-") for name in variables}
    return flags - flags_of(command)


@pytest.mark.parametrize("name", DAEMONS)
def test_chart_uses_flags_that_exist(name: str) -> None:
    template = (CHART / "templates" / TEMPLATES[name]).read_text()
    helpers = (CHART / "templates" / "_helpers.tpl").read_text()
    common = helpers.partition('define "prism.tls-arguments"')[2].partition("end }}")[0]
    assert "--tls-cert" in common
    used = template + (common if "prism.tls-arguments" in template else "")
    assert unknown(used, DAEMONS[name]) == set()


def test_compose_file_uses_flags_and_variables_that_exist() -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    daemons = [each for each in services.values() if each["command"][0] in DAEMONS]
    assert len(daemons) == 5
    for service in daemons:
        words = [*service["command"][1:], *service["environment"]]
        assert unknown("\n".join(words), DAEMONS[service["command"][0]]) == set()


@pytest.mark.parametrize("name", DAEMONS)
def test_settings_of_the_systemd_units_exist(name: str) -> None:
    text = "".join((DEPLOY / "systemd" / f"{name}.{end}").read_text() for end in ("env", "service"))
    assert f"EnvironmentFile=/etc/prism/{name}.env" in text
    settings = re.findall(r"^(?:#|Environment=)?(PRISM_\w+)=", text, re.MULTILINE)
    assert settings
    assert unknown("\n".join(settings), DAEMONS[name]) == set()


OPTIONS = {
    "default": [],
    "all": ["tls.certManager=true", "gateway.ingress.enabled=true", "gateway.ingress.tlsSecret=web",
            "control.tokenSecret=token", "image.pullSecrets={a,b}", "agent.flags.egress=true",
            "agent.registries=networks=[]", "nodeGroups.cpu.resources.limits.memory=32Gi",
            "control.storage.className=fast",
            "networkPolicy.monitoring[0].podSelector.matchLabels.x=y"],
    "little": ["gateway.replicas=0", "networkPolicy.enabled=false", "control.replicas=5"],
}  # fmt: skip


def test_a_network_policy_protects_each_pod() -> None:
    objects = render("--set=nodeGroups.cpu.flags.egress=true")
    protected = [
        each["spec"]["podSelector"]["matchLabels"]
        for each in objects
        if each["kind"] == "NetworkPolicy"
    ]
    pods = [each["spec"]["template"] for each in objects if "template" in each.get("spec", {})]
    pods += [each["template"] for each in objects if each["kind"] == "PodTemplate"]
    assert len(pods) == 4
    for pod in pods:
        assert any(each.items() <= pod["metadata"]["labels"].items() for each in protected)


def test_only_control_nodes_with_node_groups_may_use_the_api_of_kubernetes() -> None:
    def accounts(*options: str) -> dict[str, str]:
        return {
            each["metadata"]["name"]: pod.get("serviceAccountName", "")
            for each in render(*options)
            if (pod := each.get("template", each.get("spec", {}).get("template", {})).get("spec"))
            and pod.get("automountServiceAccountToken", True)
        }

    assert accounts() == {}
    assert accounts("--set=nodeGroups.cpu.flags.egress=true") == {"prism-control": "prism-control"}


@pytest.mark.parametrize("settings", OPTIONS.values(), ids=OPTIONS)
def test_kubernetes_accepts_the_objects_of_the_chart(settings: list[str]) -> None:
    options = [word for each in settings for word in ("--set", each)]
    run_helm("lint", "--strict", str(CHART), *options)
    objects = render(*options)
    assert {"StatefulSet", "DaemonSet"} <= {each["kind"] for each in objects}
    for each in objects:
        if not each["apiVersion"].startswith("cert-manager.io/"):
            kubernetes_validate.validate(each, kubernetes_validate.latest_version(), strict=True)


def test_gateways_may_call_agents_directly() -> None:
    policies = {it["metadata"]["name"]: it for it in render() if it["kind"] == "NetworkPolicy"}
    gateways = {"podSelector": policies["prism-gateway"]["spec"]["podSelector"]}
    rules = policies["prism-agent"]["spec"]["ingress"]
    ports = {port["port"] for rule in rules if gateways in rule["from"] for port in rule["ports"]}
    assert ports == {7117, 7118}


def test_agents_reach_dns_servers_that_are_no_pods_of_kube_system() -> None:
    def servers(*options: str) -> list[object]:
        policies = (it for it in render(*options) if it["kind"] == "NetworkPolicy")
        rules = (rule for it in policies for rule in it["spec"].get("egress", ()))
        [rule] = (it for it in rules if {"port": 53} in it.get("ports", ()))
        return list(rule["to"])

    pods, cache = servers()
    assert cache == {"ipBlock": {"cidr": "169.254.20.10/32"}}
    assert servers("--set=networkPolicy.dns=null") == [pods]


def test_numbers_and_lists_in_a_file_of_values_become_valid_flags(tmp_path: Path) -> None:
    flags = {"memory": 2**33, "cpu": 0.5, "label": ["a=b", "c=d"], "egress": False, "zram": None}
    values = tmp_path / "values.yaml"
    values.write_text(yaml.safe_dump({"agent": {"flags": flags}, "image": {"tag": 20260817}}))
    [agents] = (each for each in render(f"--values={values}") if each["kind"] == "DaemonSet")
    [container] = agents["spec"]["template"]["spec"]["containers"]
    expected = ["--cpu=0.5", "--egress=false", "--label=a=b", "--label=c=d", "--memory=8589934592"]
    assert container["args"][-5:] == expected
    assert container["image"].endswith(":20260817")


def test_each_node_name_of_kubernetes_gives_its_own_valid_name(tmp_path: Path) -> None:
    [agents] = (each for each in render() if each["kind"] == "DaemonSet")
    command = agents["spec"]["template"]["spec"]["containers"][0]["command"]
    (tmp_path / "prism-agent").symlink_to("/bin/echo")

    def name_of(node: str) -> str:
        variables = (f"PATH={tmp_path}:/usr/bin:/bin", f"NODE={node}")
        output = run_program("env", *variables, *command[command.index("sh") :]).stdout
        return output.strip().removeprefix("--name=")

    assert name_of("a" * 59 + ".org") == "a" * 59 + "-org"
    names = {name_of(f"{'a' * length}.{end}") for length in (60, 249) for end in ("org", "com")}
    assert len(names) == 4
    for name in names:
        validate_name(name, "name")


def test_node_group_does_not_need_the_machines_of_the_permanent_agents() -> None:
    objects = render("--set=agent.nodeSelector.role=fixed,nodeGroups.cpu.nodeSelector.pool=cpu")
    [group] = (each for each in objects if each["kind"] == "PodTemplate")
    assert group["template"]["spec"]["nodeSelector"] == {"kubernetes.io/os": "linux", "pool": "cpu"}


def test_empty_settings_of_a_node_group_replace_those_of_the_agents(tmp_path: Path) -> None:
    agent = {"nodeSelector": {"role": "fixed"}, "tolerations": [{"operator": "Exists"}]}
    groups: dict[str, object] = {"any": {"nodeSelector": {}, "tolerations": []}, "same": {}}
    values = tmp_path / "values.yaml"
    values.write_text(yaml.safe_dump({"agent": agent, "nodeGroups": groups}))
    objects = render(f"--values={values}")
    emptied, same = (it["template"]["spec"] for it in objects if it["kind"] == "PodTemplate")
    assert not emptied.get("tolerations")
    assert emptied["nodeSelector"] == {"kubernetes.io/os": "linux"}
    assert same["nodeSelector"] == {"kubernetes.io/os": "linux", "role": "fixed"}


def test_chart_refuses_founders_that_would_never_start() -> None:
    with pytest.raises(ProgramError, match=r"control\.founders"):
        render("--set=control.replicas=1")


@pytest.mark.parametrize("name", ["prismd", "prism-gateway"])
def test_systemd_lets_workers_limit_their_files_with_landlock(name: str) -> None:
    """Otherwise they take Landlock for missing, and can read the files of their daemon."""
    unit = (DEPLOY / "systemd" / f"{name}.service").read_text()
    allowed = " ".join(re.findall(r"^SystemCallFilter=([^~].*)", unit, re.MULTILINE)).split()
    needed = {"landlock_create_ruleset", "landlock_add_rule", "landlock_restrict_self"}
    assert needed <= set(allowed)


def test_responses_of_a_sandbox_cannot_make_nginx_stop_using_a_gateway() -> None:
    text = (DEPLOY / "nginx.conf").read_text()
    assert re.findall(r"server gateway\d:8080 (.*);", text) == ["max_fails=0"] * 2


def test_load_balancers_replace_the_address_that_a_client_claims() -> None:
    assert "proxy_set_header X-Forwarded-For $remote_addr;" in (DEPLOY / "nginx.conf").read_text()
    assert "set-header X-Forwarded-For %[src]" in (DEPLOY / "haproxy.cfg").read_text()
