"""Simulates the whole control plane with its agents, in one process and on virtual time.

Each member runs the real driver, batcher, leader duties, scheduler, dispatcher and state machine.
Each agent runs the real session, report queue and reconciler. Disks, the network and the processes
of sandboxes are simulated. The seed decides everything that happens.

At any time, no two copies of a sandbox run, no node has more sandboxes than it has capacity for,
each request takes effect once, and agents ignore a replaced leader. After the faults, each caller
has a response, exactly the sandboxes that should run do run, and all members have the same state.
No known bug tests the check of capacity.
"""
