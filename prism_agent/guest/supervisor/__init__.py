"""The supervisor of each sandbox (PID 1, in C, see `src`), and the agent's connection to it.

The supervisor starts each exec, and copies its output into a ring file that the sandbox cannot see.
So an exec outlives a crash of the agent, which pipes to the agent would not, and its output takes
none of the sandbox's memory. Offsets only grow, so a reader that comes back needs nothing but the
file.

The agent tells the supervisor up to which offset it may write: the position of the slowest client
plus the size of the ring. There the command waits. If no client follows an exec, new output
overwrites the oldest, after a delay in which a client can reconnect without a gap.

Only the host's root can read the supervisor's program file, so the kernel keeps root in the sandbox
from tracing the process or reading its memory. A command gets only the descriptors 0 to 2. Code can
give its processes any arguments, so the agent accepts a process as a supervisor only if it is PID 1
of a nested PID namespace.
"""
