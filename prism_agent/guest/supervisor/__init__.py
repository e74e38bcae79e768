"""The supervisor of each sandbox (PID 1, in C, see `src`), and the agent's connection to it."""
