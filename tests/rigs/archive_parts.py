"""Parts of the archive of histories, with invented episodes."""

from random import Random

from prism.agent.v1.steps_pb2 import StreamSummary

from prism_control.archive import parts
from prism_control.archive.parts import Episode
from prism_control.state.archive import PartRow
from prism_control.state.histories import HistoryRow
from prism_control.state.specs import Spec

NOW_MS = 10**6
TASKS = "HumanEval/0", "x'); DROP TABLE episodes; --", '"$p0\n\0é'
PATHS = "/repo/tests/a.py", "/repo/tests2", "/repo/a.py", "/venv/lib/", "/a.(b)%\n"


def episode(number: int, owner: str = "") -> Episode:
    random = Random(number)
    spec = Spec("", 0, 0, 0, 0, labels=(("run", random.choice(("7", "77"))),))
    task = random.choice(TASKS)
    reward = random.choice((-1, 0.1, 1))
    row = HistoryRow(
        f"sb-{number}",
        f"name-{number % 10}",
        owner,
        spec,
        1000 * (number // 2),
        expire_ms=NOW_MS if number == 27 else NOW_MS + 1,
        metadata=(("task", task),),
        scores=(("reward", reward),) if number % 4 else (),
        cluster_fault="NODE_LOST" if number % 8 == 0 else "",
    )
    summary = StreamSummary(
        steps=1,
        commands=1,
        cpu_us=random.randrange(9) * 333_333,
        changed_paths=random.sample(PATHS, 2),
        has_unknown_changes=number == 5,
        problem="node one is LOST" if number == 6 else "",
    )
    return Episode(row, "host", (summary.SerializeToString(),))


def part(first: int, owner: str = "") -> tuple[PartRow, bytes]:
    episodes = [episode(it, owner) for it in range(first, first + 20)]
    data = parts.encode_part(episodes)
    expire_ms = min(it.row.expire_ms for it in episodes)
    return PartRow(f"log-{first}", owner, parts.digest_of(data), 20, 0, expire_ms), data
