"""Formats the cluster and its control nodes for tables."""

from collections.abc import Iterator, Mapping
from itertools import groupby
from typing import Final

from prism.cluster.v1 import cluster_pb2 as pb

from prism_cli.terminal.output import Column, format_age, format_time, titled_lines
from prism_client.enums import enum_name


def role_of(node: pb.ControlNode) -> str:
    """Return the Raft role, or `-` if the node that answers does not know it."""
    return enum_name(pb.ControlNodeRole.DESCRIPTOR, node.role) if node.role else "-"


def _reachable(node: pb.ControlNode) -> str:
    return "yes" if node.reachable else "no"


CONTROL_NODE_COLUMNS: Final = (
    Column("NAME", lambda node: node.name),
    Column("ROLE", role_of),
    Column("REACHABLE", _reachable),
    Column("HEARD", lambda node: format_age(node.last_contact_time)),
    Column("MATCH", lambda node: str(node.match_index) if node.match_index else "-"),
    Column("RAFT", lambda node: node.raft_address),
    Column("API", lambda node: node.api_address, is_minor=True),
    Column("ID", lambda node: node.id, is_minor=True),
)
#: This column is shown only if a control node has an error.
ERROR_COLUMN: Final = Column("ERROR", lambda node: node.error)
CONTROL_NODE_FACTS: Final = (
    Column("Name", lambda node: node.name),
    Column("Id", lambda node: node.id),
    Column("Role", role_of),
    Column("Reachable", _reachable),
    Column("Error", lambda node: node.error or "none"),
    Column("Last heard", lambda node: format_time(node.last_contact_time)),
    Column("On its disk", lambda node: _match(node)),
    Column("Raft address", lambda node: node.raft_address),
    Column("API address", lambda node: node.api_address),
)


def _match(node: pb.ControlNode) -> str:
    return f"up to index {node.match_index}" if node.match_index else "unknown (ask the leader)"


def info_rows(cluster: pb.Cluster) -> list[tuple[str, str]]:
    """Return the titles and values that `prismctl info` prints. Warnings come first."""
    lines = [("Warning", warning) for warning in cluster.warnings]
    lines += [
        ("Cluster", cluster.id or "not formed yet"),
        ("Leader", _leader(cluster)),
        ("Control nodes", _voters(cluster)),
        ("Nodes", _counts(cluster.nodes)),
        ("Sandboxes", _counts(cluster.sandboxes)),
        *_findings(cluster),
        ("Answered by", f"{cluster.control_node_name} (version {cluster.version})"),
        ("Raft", f"term {cluster.term}, revision {cluster.revision}"),
        (
            "Log",
            f"last {cluster.last_index}, committed {cluster.commit_index}, "
            f"applied {cluster.applied_index}",
        ),
    ]
    return lines


def _findings(cluster: pb.Cluster) -> Iterator[tuple[str, str]]:
    for topic, findings in groupby(cluster.findings, lambda it: it.topic):
        texts: list[str] = []
        for it in findings:
            texts += (f"PROBLEM: {it.text}", f"see {it.runbook}") if it.runbook else (it.text,)
        yield from titled_lines(topic, texts)


def _leader(cluster: pb.Cluster) -> str:
    if not cluster.leader_id:
        return "none: changes fail until a majority of the control nodes is reachable"
    names = [node.name for node in cluster.control_nodes if node.id == cluster.leader_id]
    return f"{names[0] if names else cluster.leader_id} ({cluster.leader_api_address})"


def _voters(cluster: pb.Cluster) -> str:
    voters = [node for node in cluster.control_nodes if node.role != pb.CONTROL_NODE_ROLE_LEARNER]
    reachable = sum(node.reachable for node in voters)
    spare = reachable - (len(voters) // 2 + 1)
    text = f"{len(voters)} voters, {reachable} reachable, "
    text += f"{spare} may fail" if spare >= 0 else f"{-spare} more needed for a majority"
    learners = len(cluster.control_nodes) - len(voters)
    return f"{text}; {learners} learners" if learners else text


def _counts(counts: Mapping[str, int]) -> str:
    parts = [f"{count} {name}" for name, count in sorted(counts.items()) if count]
    return ", ".join(parts) or "none"
