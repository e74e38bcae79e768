"""Choice of a node for one sandbox.

With few nodes, all are compared. With many, the best of a small random sample is chosen. This
distributes sandboxes almost as evenly as a comparison of all nodes (the power of two choices),
costs the same with ten nodes and with ten thousand, and prevents successive leaders from choosing
the same emptiest node. Only if the sample contains no suitable node are all nodes with enough
capacity listed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

from prism_control.scheduler.views import NodeView, Shape

#: Returns a random number x with 0 ≤ x < 1. The same seed gives the same choices.
Uniform: TypeAlias = Callable[[], float]

#: Up to this number of nodes, all are compared.
_COMPARE_ALL_MAX: Final = 8
#: Size of the random sample.
_SAMPLE_SIZE: Final = 3


class Candidates:
    """The nodes that had enough capacity for a shape when the list was created.

    As long as no capacity is freed, a node that is full remains full, so it is removed from the
    list when it is found. Placing N sandboxes therefore takes N plus the number of nodes steps, not
    N times the number of nodes. When any node gains capacity, create a new list.
    """

    def __init__(self, nodes: Sequence[NodeView], shape: Shape) -> None:
        self._nodes = [view for view in nodes if view.fits(shape)]

    def choose(self, shape: Shape, uniform: Uniform) -> NodeView | None:
        """Return a node with enough capacity; None if there is none left."""
        first = self._draw(shape, uniform)
        if first is None:
            return None
        second = self._draw(shape, uniform)
        return first if second is None or first.score >= second.score else second

    def _draw(self, shape: Shape, uniform: Uniform) -> NodeView | None:
        nodes = self._nodes
        while nodes:
            position = int(uniform() * len(nodes))
            view = nodes[position]
            if view.fits(shape):
                return view
            nodes[position] = nodes[-1]
            nodes.pop()
        return None


def choose_from_sample(
    nodes: Sequence[NodeView], shape: Shape, uniform: Uniform
) -> tuple[NodeView | None, bool]:
    """Return a good node from a small sample.

    Args:
        nodes: The schedulable nodes that match the shape.
        shape: The requirements of the sandbox.
        uniform: Source of random numbers.

    Returns:
        The node or None, and whether None is certain to mean that no node has enough capacity.
    """
    count = len(nodes)
    if count <= _COMPARE_ALL_MAX:
        return choose_best(nodes, shape, uniform), True
    best: NodeView | None = None
    for _ in range(_SAMPLE_SIZE):
        view = nodes[int(uniform() * count)]
        if (best is None or view.score > best.score) and view.fits(shape):
            best = view
    return best, False


def choose_best(nodes: Sequence[NodeView], shape: Shape, uniform: Uniform) -> NodeView | None:
    """Return the node with the highest score; a random one if several have it."""
    best: list[NodeView] = []
    for view in nodes:
        if (not best or view.score >= best[0].score) and view.fits(shape):
            if best and view.score > best[0].score:
                best.clear()
            best.append(view)
    if not best:
        return None
    return best[0] if len(best) == 1 else best[int(uniform() * len(best))]
