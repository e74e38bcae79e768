"""Results of workloads: figures, their summaries over all rounds, and their target values."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

#: If the benchmark itself uses more CPU than this, in cores, its results are invalid.
CLIENT_CPU_MAX: Final = 0.9


@dataclass(frozen=True, slots=True)
class Bar:
    """The target value of a figure on a machine with two cores."""

    figure: str
    kind: Literal["at least", "at most"]
    limit: float

    def holds(self, value: float) -> bool:
        """Return whether a value meets the target."""
        return value >= self.limit if self.kind == "at least" else value <= self.limit


@dataclass(slots=True)
class Round:
    """The result of one round of a workload."""

    #: Values by name. The name ends with the unit, for example `p99_ms`.
    figures: dict[str, float]
    #: Number of errors by reason. LOST and DUPLICATED count sandboxes. All other reasons count
    #: failed calls.
    errors: Mapping[str, int] = field(default_factory=dict)
    #: CPU usage of the benchmark itself, in cores.
    client_cpu: float = 0.0
    #: Load average when the round started. If it is above the number of cores, other programs
    #: slowed the benchmark.
    load_average: float = 0.0

    def __post_init__(self) -> None:
        # `dataclasses.asdict` would turn the items of a Counter into its keys.
        self.errors = dict(self.errors)


@dataclass(slots=True)
class Outcome:
    """The results of a workload so far, or the reason why there are none."""

    name: str
    summary: str
    bars: Sequence[Bar] = ()
    rounds: list[Round] = field(default_factory=list)
    #: Reason why the workload cannot run on this cluster.
    skipped: str = ""
    #: Error that ended the last failed round, which has no figures.
    error: str = ""

    @property
    def is_valid(self) -> bool:
        """Whether the benchmark had enough CPU time in every round."""
        return all(one.client_cpu <= CLIENT_CPU_MAX for one in self.rounds)

    @property
    def errors(self) -> Counter[str]:
        """Number of errors in all rounds, by reason."""
        return sum((Counter(one.errors) for one in self.rounds), Counter())

    @property
    def has_failed(self) -> bool:
        """Whether a round failed or counted errors. A missed speed target does not count."""
        return bool(self.error or self.errors)

    def values_of(self, figure: str) -> list[float]:
        """Return the values of a figure in all rounds that have it, in ascending order."""
        return sorted(one.figures[figure] for one in self.rounds if figure in one.figures)


def percentile(values: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank percentile of values.

    Raises:
        ValueError: There are no values, or the fraction is not above 0 and at most 1.
    """
    if not values or not 0 < fraction <= 1:
        raise ValueError(f"no percentile {fraction} of {len(values)} values")
    rank = -(-len(values) * round(fraction * 1_000_000) // 1_000_000)
    return sorted(values)[rank - 1]


def latencies_ms(seconds: Sequence[float], prefix: str = "") -> dict[str, float]:
    """Return percentiles in milliseconds, or an empty dict if there are no values."""
    if not seconds:
        return {}
    fractions = {"p50": 0.5, "p99": 0.99, **({"p999": 0.999} if len(seconds) >= 1000 else {})}
    return {
        f"{prefix}{name}_ms": percentile(seconds, fraction) * 1e3
        for name, fraction in fractions.items()
    }
