"""`Prism.watch` misses no change, also if a control node dies (docs/sandboxes/commands.md)."""

import itertools
from pathlib import Path

import pytest

from prism_client import Prism, PrismError
from tests import needs
from tests.rigs.cluster import Cluster, fake_agent
from tests.rigs.shared import Project

IDE = {"app": "ide"}


@pytest.mark.parametrize("is_leader", [True, False])
def test_a_watch_outlives_its_control_node(tmp_path: Path, is_leader: bool) -> None:
    with Cluster(tmp_path, 3) as cluster, fake_agent(tmp_path, "one", cluster):
        first = cluster.leader() if is_leader else cluster.followers()[0]
        others = ",".join(it.api for it in cluster.nodes if it is not first)
        with Prism(f"{first.api},{others}") as watcher, Prism(others) as prism:
            box = prism.create(labels=IDE | {"count": "0"})
            other = prism.create()
            events = watcher.watch(labels=IDE)
            seen = [next(events)]
            for count in range(1, 21):
                box.update(labels={"count": str(count)})
                other.update(labels={"count": str(count)})
                if count == 5:
                    seen.append(next(events))  # the stream is open now
                    first.kill()
            box.delete()
            while seen[-1].sandbox.state != "DELETED":
                seen.append(next(events))

            assert [it.is_initial for it in seen] == [True] + [False] * (len(seen) - 1)
            assert {it.sandbox.id for it in seen} == {box.id}
            revisions = [it.revision for it in seen]
            assert revisions == sorted(set(revisions))
            counts = (int(it.sandbox.labels["count"]) for it in seen)
            assert [count for count, _ in itertools.groupby(counts)] == list(range(21))
            resumed = watcher.watch(sandbox=box.name, revision=seen[3].revision)
            assert [next(resumed) for _ in seen[4:]] == seen[4:]
            with pytest.raises(PrismError) as raised:
                next(watcher.watch(revision=10**9))
            assert raised.value.reason == "COMPACTED"


@needs.sandboxes
def test_a_watch_yields_the_removal_of_its_label(project: Project) -> None:
    with project.blocking_client() as prism:
        box = prism.create(labels=IDE)
        events = prism.watch(labels=IDE)
        assert next(events).matches
        for labels in ({"app": ""}, {"unseen": "yes"}, IDE):
            box.update(labels=labels)
        left = next(it for it in events if not it.matches)
        assert not left.sandbox.labels
        back = next(events)
        assert back.matches
        assert back.sandbox.labels == IDE | {"unseen": "yes"}
