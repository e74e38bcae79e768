"""The supervisor of each sandbox (PID 1, in C, see `src`), and the agent's connection to it.

The supervisor starts each exec, and copies its output into a ring file that the sandbox cannot see.
So an exec outlives a crash of the agent, which pipes to the agent would not, and its output takes
none of the sandbox's memory. Offsets only grow, so a reader that comes back needs nothing but the
file.

The agent tells the supervisor up to which offset it may write: the position of the slowest client
plus the size of the ring. There the command waits. If no client follows an exec, new output
overwrites the oldest, after a delay in which a client can reconnect without a gap.
"""
