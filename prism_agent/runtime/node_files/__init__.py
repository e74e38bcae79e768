"""File calls that the node runs with system calls on the mounted files of a sandbox.

Each call has a thread that becomes a user of the sandbox, and ends with the call. Changing only the
fsuid would keep rights that sysctl files and /proc/1/mem check. A helper process would cost 1 to 2
ms for each call, and would freeze with a paused sandbox.

The kernel resolves paths below the sandbox's root directory. Open them with `FilePermissions`,
never with `open_inside` alone. No call writes to a tmpfs: the kernel would charge those pages to
the agent, where no limit counts them.
"""
