"""Limits and time spans of the agent, each with its reason."""

from typing import Final

from prism_contract.limits import MIB

#: Default of --max-starts. A start takes mostly CPU time in the kernel, so more starts at once
#: would only slow each other down.
STARTS_MAX_DEFAULT: Final = 8

#: Threads for calls that block. They mostly wait for the kernel. Python's default, 6 on two cores,
#: is less than the number of concurrent starts, so a sync of the journal would wait for the starts.
THREADS_MAX: Final = 32

# ── execs ──

#: Output of one exec that is kept on disk. Newer output replaces the oldest.
RING_BYTES: Final = 16 * MIB
#: When the ring buffers of a sandbox's execs together approach this size, each gets smaller, but
#: not smaller than the minimum. So the 640 execs that can write at once keep less than 2 GiB.
RINGS_BYTES: Final = 1024 * MIB
#: That minimum, for a ring buffer on the disk.
RING_ON_DISK_BYTES_MIN: Final = 1 * MIB
#: How long a client waits for output that cannot be stored because the node's disk is full.
DISK_FULL_WAIT_S: Final = 3.0
#: Maximum output in one read, and so in one message to a client.
READ_BYTES: Final = 1 * MIB
#: Running execs in a sandbox. The supervisor's table is larger, because it also has ended execs.
EXECS_RUNNING_MAX: Final = 256
#: Further ones for the agent's own execs, such as readiness checks, which must not wait in line.
EXECS_RESERVED: Final = 8
#: Ended execs of a sandbox whose output is kept. The oldest are removed first.
EXECS_KEPT_MAX: Final = 256
#: Output that all ended execs of a sandbox may keep on disk together.
EXECS_BYTES_MAX: Final = 64 * MIB
#: Characters of a command that are kept to show it. Commands can have 2 MiB, and a sandbox keeps
#: thousands of them.
ARGV_KEPT_MAX: Final = 64 * 1024
#: Lists of programs hide the values of environment variables. Shorter ones also occur by chance.
HIDDEN_VALUE_LENGTH_MIN: Final = 8
#: The values from commands that are kept for this, per sandbox. Each list is searched for them.
HIDDEN_VALUES_MAX: Final = 128
#: Their total length. Beyond either limit, a list has only the names of orphans.
HIDDEN_LENGTH_MAX: Final = 64 * 1024
#: Request IDs remembered for a sandbox. A repeated request attaches to its exec and runs nothing.
REQUESTS_KEPT_MAX: Final = 4096
#: After a restart of the agent, clients have this time to attach again. Until then execs do not
#: overwrite output that was not read.
ATTACH_GRACE_S: Final = 10.0
#: How long an exec waits for a client that asks to skip unread output, and never reports whether
#: it reads.
UNREAD_GRACE_S: Final = 10.0
#: How long an exec waits for a client that reports that nobody reads. It is not 0, because reading
#: may be about to start.
NOT_READING_GRACE_S: Final = 0.5

# ── supervisors ──

#: Time for a supervisor to answer. None of its operations takes long.
SUPERVISOR_TIMEOUT_S: Final = 5.0
#: How long the measurement of a sandbox waits for the ports on which its programs listen.
FIND_PORTS_S: Final = 0.2
#: Time from the start of a sandbox's first process until its supervisor answers.
START_TIMEOUT_S: Final = 20.0
#: Time until that process exists. On a busy machine, mounts can queue in the kernel for half a
#: minute. The SDK waits 120 s by default.
LAUNCH_TIMEOUT_S: Final = 90.0
#: The launch timeout for a sandbox whose volumes or mounts are first filled from its image.
FILL_TIMEOUT_S: Final = 620.0
#: After this time, a start that fills volumes no longer counts for --max-starts: it waits for the
#: disk.
SLOW_START_S: Final = 2.0
#: After this time, the resume of a saved VM no longer counts for --max-starts. A resume needs less
#: than a second, but a hostile guest can stall each step.
SLOW_RESUME_S: Final = 5.0
#: Total timeout to set up the files and the command of a new sandbox. A guest with its own kernel
#: could evade timeouts of single steps by sending each byte just in time.
SET_UP_TIMEOUT_S: Final = 120.0
#: How long a restarted agent waits for a supervisor before it continues and connects later.
ADOPT_WAIT_S: Final = 5.0
#: The wait after the first such timeout. It is short, because the leases of all sandboxes are
#: running out.
ADOPT_WAIT_AGAIN_S: Final = 0.05
#: Requests that wait until a supervisor reads them. The queue only gets this long if the supervisor
#: is frozen, or if an attacker controls the sandbox's own kernel and does not read answers.
SUPERVISOR_UNSENT_MAX: Final = 4096
#: Rate limit for the messages of one supervisor. Output needs few messages, because each read takes
#: all that is available. Without the limit, an attacker who controls the sandbox's own kernel could
#: keep the agent's event loop busy.
SUPERVISOR_MESSAGES_PER_S: Final = 500
#: The largest burst above that rate: the size of the token bucket.
SUPERVISOR_MESSAGES_BURST: Final = 4096
#: Each started exec adds this many tokens to the bucket.
SUPERVISOR_MESSAGES_PER_EXEC: Final = 6
#: A reconnect counts as this many messages, because the agent then checks each exec again.
SUPERVISOR_MESSAGES_PER_RECONNECT: Final = 250
#: The agent does not read from a supervisor for this time after it exceeded the rate limit.
SUPERVISOR_PAUSE_S: Final = 0.02
#: Time for a supervisor to end an exec after its time limit or a SIGKILL.
END_GRACE_S: Final = 1.0
#: After that, the agent checks at this interval whether the supervisor answers, until the exec has
#: ended.
OVERDUE_INTERVAL_S: Final = 10.0
#: Time between two attempts to reconnect to a supervisor.
RECONNECT_S: Final = 0.05

# ── sandboxes ──

#: Time between two attempts to kill or delete a sandbox.
DELETE_RETRY_S: Final = 1.0
#: For a delete, the time doubles up to this value, because other sandboxes can block the delete for
#: a long time.
DELETE_RETRY_MAX_S: Final = 30.0
#: Time between two attempts to sync the journal to disk.
SYNC_RETRY_S: Final = 1.0
#: If the agent is gone, a supervisor ends its sandbox this long after the lease has expired. The
#: leader waits longer before it starts the sandbox on another node: a tenth of the lease plus 2 s.
LEASE_GRACE_S: Final = 1.0

# ── reports to the leader ──

#: Usual time between two messages with reports. Reports are batched, because the overhead of one
#: message equals the cost of many reports.
REPORT_LINGER_S: Final = 0.01
#: The same during a burst, and for sandboxes that have ended.
REPORT_LINGER_MAX_S: Final = 0.04
#: Delay of the READY report if a client is already waiting to run something in the sandbox. The
#: report keeps all control nodes busy for some milliseconds; a short exec ends before that.
REPORT_IN_USE_DELAY_S: Final = 0.02
#: A transient state is reported after this time if the sandbox is still in it. Each report costs a
#: log entry. STARTING tells a client little, and lasts some tenths of a second on a busy node.
REPORT_STARTING_S: Final = 1.0
#: The same for STOPPING: a sandbox that stops faster never reports that state.
REPORT_STOPPING_S: Final = 0.25

# ── files ──

#: File calls in progress in one sandbox. Each has its own thread.
FILE_CALLS_MAX: Final = 32
#: The same for all sandboxes of the node together. Further ones wait.
FILE_CALLS_NODE_MAX: Final = 128
#: Entries of a directory that can be listed. The first page reads all names, and a sandbox can add
#: and remove files forever.
DIRECTORY_ENTRIES_MAX: Final = 1_000_000
#: Entries in one page of such a list.
LIST_ENTRIES_MAX: Final = 10_000
#: Size of a directory listing: it must fit in one message of at most 4 MiB.
LIST_BYTES_MAX: Final = 3 * MIB
#: Memory for the names of one listing: about 250,000 short ones. For more, it reads them again.
LIST_NAMES_BYTES_MAX: Final = 16 * MIB
#: Memory for the names of all listings between their pages.
LIST_KEPT_BYTES_MAX: Final = 64 * MIB
#: Components of a path. Creating a directory with its parents resolves the path once for each.
PATH_PARTS_MAX: Final = 256
#: Depth of a directory tree that can be removed: each level needs two file descriptors.
REMOVE_DEPTH_MAX: Final = 128
#: Watches in one sandbox. Each has its own thread, which mostly waits.
FILE_WATCHES_MAX: Final = 16
#: The same for all sandboxes of the node together. Further ones are told to retry.
FILE_WATCHES_NODE_MAX: Final = 256
#: Maximum watched directories for one watch. Each directory keeps its inode in the kernel's memory,
#: which takes 1 to 2 KiB.
WATCHED_DIRECTORIES_MAX: Final = 10_000
#: The same for all watches of one sandbox.
WATCHED_DIRECTORIES_SANDBOX_MAX: Final = 20_000
#: The same for the node: up to about 200 MiB of the kernel's memory.
WATCHED_DIRECTORIES_NODE_MAX: Final = 100_000
#: Depth of a watched directory tree. The path of each event is put together from its directories.
WATCH_DEPTH_MAX: Final = 128
#: Files of new directories that a watch remembers until it has read all events of the kernel.
WATCH_FOUND_MAX: Final = 30_000
#: Size of the events that a watch sends at once: about 15,000. If there are more, the client must
#: list the directory again.
WATCH_BYTES_MAX: Final = 1 * MIB
#: A watch collects changes for this time, so that a client gets few messages.
WATCH_BATCH_S: Final = 0.02
#: After a watch has processed changes, it sleeps for this multiple of the CPU time that it used, up
#: to the maximum. So a program that changes files constantly does not slow down the agent.
WATCH_PAUSE_FACTOR: Final = 9
#: The longest such sleep, which bounds the delay that it adds to an event.
WATCH_PAUSE_MAX_S: Final = 2.0
#: Time for file calls to end when their sandbox ends. One step of a call is at most 1 MiB.
FILE_CALLS_END_S: Final = 5.0

# ── port forwarding ──

#: Connections to ports of one sandbox. Each takes 1.5 to 5 MiB if its program does not read.
FORWARDS_MAX: Final = 256
#: The same for all sandboxes of the node together. Further ones wait.
FORWARDS_NODE_MAX: Final = 1024
#: Data from the sandbox that the agent buffers for one connection. The kernel buffers the rest.
FORWARD_BYTES: Final = 128 * 1024
#: Time to connect. On the loopback interface this is immediate unless the listener's queue is full.
FORWARD_CONNECT_S: Final = 5.0
