"""How a node talks to container registries, and to which servers they may send it."""
