"""Pure, deterministic Raft core: no I/O, no clock, no global randomness.

"§" names a section of the Raft paper (Ongaro and Ousterhout 2014, extended version), and "thesis"
is Ongaro's dissertation (2014). `core` is the interface for the driver. `leader`, `replication`,
`reads` and `membership` explain their own choices. The core also differs from the paper in these
ways:

- Pre-vote and check-quorum are always on, and a member that hears a leader ignores candidates
  (thesis 9.6, 6.2, 4.2.3). So a member that was disconnected or removed deposes no leader.
- A member answers an old leader with the current term. Otherwise a member that campaigned without
  success could never follow a leader again.
- Followers whose connection to the leader has ended ask for pre-votes at once, one after the other.
  So the cluster has no leader for 0.1 to 0.2 s instead of 1.3 s. The only voter leads at once.
- A member campaigns if it is a voter in any configuration since its commit index. With voters 1 and
  2, member 2 cannot win once member 1 has stored its own removal.
- A change to voters of which no majority responds is refused: it would block all later changes.
- A learner is promoted when it lacks at most 64 entries, and not after rounds (thesis 4.2.1).
- Both sides search for the last common entry by term, so a conflicting term costs one round trip.
- A heartbeat is a separate message, so a newer one can replace an older one in a queue. It carries
  the commit index, because a message for each commit would double the number of messages.
- The leader writes in parallel with its followers (thesis 10.2.1). But no member sends a message in
  a term that is not on its disk: after a crash, it could lead the same term twice.
- A member that adopts a higher term drops its unsent messages. They could promise entries that are
  removed later.
- The first configuration is entry 1 of term 1, so later members receive it like any other entry.
- The core only names a snapshot, and the transport streams it.

The core cannot know whether the id of a member was used before, so ids are random and have 63 bits.
Permanent learners need `promotes_learners=False` on all members.
"""
