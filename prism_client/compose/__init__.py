"""Reads compose files, which describe several services. Pure, except that it reads files.

As in Docker Compose, and with a warning:

- A date without quotes in `environment`, `labels` or `args` gets a time.
- `!reset` removes a single variable only if the earlier `environment` is one mapping.
- If a chain of `extends` sets a variable to 1, then 2, then 1 again, the result is 2.

Besides the differences in docs/sandboxes/compose.md, Prism differs in these ways:

- It does not look for a compose file in parent directories, and reads `compose.override.yaml` only
  if it was given a directory. If that is a symbolic link, the target names the project.
- It refuses UTF-16, values in env files that are not UTF-8, `!reset` inside `!override`,
  `!!binary`, and a text without quotes that begins with `:` inside `[…]`. A last line `NAME` in an
  env file needs no line end.
- `COMPOSE_FILE` in an env file, and a `.env` that is a symbolic link, must stay inside the
  directory. An included file can use its own directory, and other files cannot change its services
  or use its secrets.
- With `copy_binds`, a writable mount from outside the directory becomes an empty directory, with a
  warning. A service can mount a part of another's writable mount with `:ro`; a change in that part,
  outside of `__pycache__`, is then an error at the end.
- A service cannot mount one volume twice. `network_mode: host` and `count: all` are refused.
- `restart` is a loop in the sandbox, with a delay of a second. The options of `logging` are
  ignored.
- A health check does not run if others only wait for the service to complete.
- With `pull_policy: never`, the service stays in the region that gets the request, unless
  `--region` has a pattern.

The cost of a network grows with the square of its members. To start 128, the agent needs 10 to 17 s
of CPU time on a busy machine with two cores, and the kernel about 700 MiB of memory.
"""
