"""A known bug, which the simulator must find within a number of seeds."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from tests.sim.raft.options import Options
from tests.sim.run import Result, run_seed


@dataclass(frozen=True)
class Mutant:
    """A known bug, which the simulator must find within the seeds from 0 to `seeds_max` - 1.

    `patch` replaces `owner.name`: a method, a property, or a function of a module. Its first
    argument is the original.
    """

    title: str
    seeds_max: int
    owner: type | ModuleType
    name: str
    patch: Callable[..., Any]
    #: Options of the Raft simulator; None: each seed draws its own.
    options: Options | None = None
    #: Runs the simulator that must find the bug with a seed; None: that of the Raft core.
    simulate: Callable[[int], Result] | None = None

    @property
    def is_quick(self) -> bool:
        """Whether the bug is found so quickly that every test run includes it."""
        return self.seeds_max <= 20

    @contextmanager
    def active(self) -> Iterator[None]:
        """Apply the patch within this context."""
        owner = self.owner
        original = owner.__dict__[self.name]

        def method(*arguments: Any, **keywords: Any) -> Any:
            return self.patch(original, *arguments, **keywords)

        setattr(owner, self.name, property(method) if isinstance(original, property) else method)
        try:
            yield
        finally:
            setattr(owner, self.name, original)

    def run(self, seed: int) -> Result:
        """Run the simulator that must find the bug."""
        return self.simulate(seed) if self.simulate else run_seed(seed, self.options)

    def seeds_needed(self) -> int:
        """Return how many seeds it took to find the bug; 0: it was not found."""
        with self.active():
            return next((seed + 1 for seed in range(self.seeds_max) if self.run(seed).failure), 0)


def collect(
    mutants: list[Mutant], simulate: Callable[[int], Result] | None = None
) -> Callable[..., Callable[..., None]]:
    """Return a decorator that adds a patch to `mutants`."""

    def known_bug(
        title: str,
        seeds_max: int,
        owner: type | ModuleType,
        name: str,
        options: Options | None = None,
    ) -> Callable[..., None]:
        return lambda patch: mutants.append(
            Mutant(
                title=title,
                seeds_max=seeds_max,
                owner=owner,
                name=name,
                patch=patch,
                options=options,
                simulate=simulate,
            )
        )

    return known_bug
