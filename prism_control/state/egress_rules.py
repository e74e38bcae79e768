"""Decides whether a sandbox can get other network rules."""

from __future__ import annotations

from prism_contract.downloads import Mode, owned_downloads
from prism_contract.egress import NAMES_MAX, RULES_MAX
from prism_control.state.model import SandboxRow, SandboxState
from prism_control.state.nodes import EGRESS_LABEL, EGRESS_READY
from prism_control.state.results import RefusalKind, Refused
from prism_control.state.specs import Egress
from prism_control.state.tables import Tables
from prism_daemon_base.capabilities import Capability


def with_rules(egress: Egress | None, added: Egress) -> Egress:
    """Return the rules of a sandbox, followed by the added rules that it does not have yet.

    The order matters: a node keeps open connections only if the earlier rules come first.
    """
    old = egress or Egress()
    return Egress(
        (*old.rules, *(each for each in dict.fromkeys(added.rules) if each not in old.rules)),
        (*old.names, *(each for each in dict.fromkeys(added.names) if each not in old.names)),
    )


def check_egress(tables: Tables, row: SandboxRow, egress: Egress) -> Refused | None:
    """Return why a sandbox cannot get these rules; None if it can."""
    for what, field, count, maximum in (
        ("addresses", "add_allow", len(egress.rules) + bool(row.spec.model), RULES_MAX),
        ("names", "add_allow_dns", len(egress.names), NAMES_MAX),
    ):
        if count > maximum:
            return Refused(
                RefusalKind.INVALID,
                f"sandbox {row.name!r} would have {count} rules for {what}, and can have at most "
                f"{maximum}: replace them with fewer rules using `prismctl sandbox update`",
                field,
            )
    if row.spec.egress is None and (why := _why_no_first_network(tables, row)):
        text = f"sandbox {row.name!r} cannot get a network: {why}"
        return Refused(RefusalKind.WRONG_STATE, text, "network")
    return None


def _why_no_first_network(tables: Tables, row: SandboxRow) -> str | None:
    spec = row.spec
    node = tables.nodes.get(row.node_id)
    mode = owned_downloads(spec.downloads).mode if spec.downloads else Mode.DIRECT
    if mode is Mode.REPLAY:
        return "it replays a recording; create a sandbox with other `--downloads`"
    if row.detached is not None:
        return None  # its next node must offer the network
    is_stopped = row.state is SandboxState.STOPPED
    # In other states, the scheduler or the node may be using the spec without the network.
    is_settled = is_stopped or row.state in (SandboxState.READY, SandboxState.PAUSED)
    if node is None or not is_settled or row.saved is not None:
        return f"it is {row.state.public.name}; try again when it is READY or STOPPED"
    status = dict(node.labels).get(EGRESS_LABEL, "start prism-agent with --egress")
    if status != EGRESS_READY:
        return f"its node {node.name!r} offers no network access: {status[:200]}"
    if is_stopped:
        return None
    restart = (
        f"run `prismctl stop {row.name}`, which ends its processes, then add the rule and start it "
        "again; a sandbox that is created with `--network egress` needs no restart"
    )
    if mode is not Mode.DIRECT:
        # Programs get the certificate of the proxy only when they start.
        return f"its `--downloads` need a restart: {restart}"
    has_namespace = spec.private or spec.model or any(use.hosts for use in spec.secrets)
    if has_namespace or any(
        each.name == row.runtime and Capability.LIVE_NETWORK in each.capabilities
        for each in node.runtimes
    ):
        return None
    return f"the runtime {row.runtime} needs a restart to add a network: {restart}"
