"""Coordinates saved data: saves, quotas, copies, logs and garbage collection.

docs/architecture.md has the life of an object, and the invariants. These references keep an object:

- A *name*, from the commit of the save until `rm`, its `ttl`, or a newer object with that name.
- The *pin* of a sandbox, until its delete. A sandbox from a snapshot pins the snapshot until it has
  started and its node has all layers, and then only the image. With `reschedule`, `restore` or
  `requeue`, it pins the snapshot for life. The pin of a successful restore replaces the old pin.
- A *mount*: a sandbox, and each of its snapshots and steps, refers to what it mounts.
- A *history* refers to the images, the mounts and the first snapshot of its sandbox. A pulled image
  also stays until the other histories of the log are archived. Steps are in logs, not in objects.
- The *snapshot of a step* refers to its steps, and to the first snapshot of its history.
- A *child*: a snapshot refers to its image. It lists all its layers, so it refers to no earlier
  snapshot. The first snapshot makes an object of a pulled image, its *base*. The registry can be
  needed until one node has all of that image.
- A *lease*: a save refers to the object that it writes, and to the image and the mounts of its
  sandbox. The lease ends with the commit, a failure, or a change of the leader. A drained node
  without sandboxes can be switched off at any time, so it gets no save.

The kind of an object decides its replicas:

- Images, snapshots, recordings, saved machines and mounted images: `prismd --copies`, and the
  object store. What a history refers to has at least two.
- A prepared template and the snapshot for forks: one; more for forks that can be rescheduled.
- A base is wherever a child is, and the snapshot of a step is wherever its log is.
- A build cache or a copy from another region stays where it was used.
- An object that a snapshot mounts or builds on has at least the replicas of that snapshot.

Damaged replicas, and those on lost, drained or leaving nodes, do not count. A node with the only
copy of an object or a volume stays: only `prismctl node rm --force` gives data up. A node's report
creates no object and no name, so a hostile or outdated node can neither replace nor revive one.
"""
