"""The logs that store the steps of histories, and their replication (docs/adr/0200).

Terms:
    log: The steps of one project on one node, which is its *writer*.
    segment: An immutable, numbered file of a log: what one group commit has written.
    pack: An immutable file beside the segments, with chunks of one large step.
    holder: A replica with each step that an answer has waited for, unless it is *behind*.
    required replica: A replica for which answers wait. The others are *optional*.

No replica can tell that its last segment is missing. So another segment follows each answer within
a second, if necessary an empty one. A log that only the object store has is not checked for damage.
"""
