"""The simulated network of the control plane."""

from __future__ import annotations

from random import Random


class Links:
    """The links between members, and between agents and members.

    Each direction of a link can be blocked alone.
    """

    def __init__(self, random: Random) -> None:
        self._random = random
        self._blocked: set[tuple[str, str]] = set()
        self.drop = 0.0
        self.delay_max_s = 0.005

    def block(self, sender: str, receiver: str) -> None:
        """Block messages from `sender` to `receiver`."""
        self._blocked.add((sender, receiver))

    def isolate(self, name: str, others: list[str]) -> None:
        """Block all links between `name` and `others`, in both directions."""
        for other in others:
            self.block(name, other)
            self.block(other, name)

    def heal(self) -> None:
        """Restore all links."""
        self._blocked.clear()
        self.drop = 0.0
        self.delay_max_s = 0.005

    def is_open(self, sender: str, receiver: str) -> bool:
        """Return whether messages from `sender` reach `receiver`."""
        return (sender, receiver) not in self._blocked

    def delay_s(self, sender: str, receiver: str) -> float | None:
        """Return how long a message takes; None: it is lost."""
        if not self.is_open(sender, receiver) or self._random.random() < self.drop:
            return None
        return self._random.uniform(0.0001, self.delay_max_s)
