"""`make soak`: episodes on a real cluster under overlapping faults (docs/soak.md).

A restart hides leaks, so one control node and one node are never restarted. Growth is judged only
in calm periods under load, by what the kernel reports: a daemon's metrics cannot show what it has
forgotten. Memory that a leader frees when it steps down can leak unnoticed, unless the run has
`FAULTS=no`. A killed node keeps its page cache, so this shows no loss of power.
"""
