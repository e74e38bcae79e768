"""`make soak`: episodes on a real cluster under overlapping faults (docs/testing.md).

A restart hides leaks, so one control node and one node are never restarted. Growth is judged only
in calm periods under load, by what the kernel reports: a daemon's metrics cannot show what it has
forgotten. Memory that a leader frees when it steps down can leak unnoticed, unless the run has
`FAULTS=no`. A killed node keeps its page cache, so this shows no loss of power.

A run has a quiet period, and then rounds of faults that are each followed by a calm period. Up to
two nodes, one control node and the store fail together. A resource may not exceed its value after
the warm-up by more than its tolerance in `resources.py`. A run of less than 15 minutes has only the
wide tolerances of the warm-up, so it finds only large leaks. Unless the run is full, one honest
episode in 1,000 may end with an error, and a lost grader may be replaced twice.

Steps and pauses have a twentieth of their real size, so a sandbox writes as much in a second as a
real one. Retention times are short, caches are small, and the times of the alert rules are divided
by 20. Otherwise memory and disks would grow until the end of a run, without any leak.
"""
