"""Limits and defaults that the control plane, the agents and the clients share."""

from typing import Final

#: The binary units of IEC 80000-13, in bytes.
KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB

#: Maximum size of one gRPC message. A normal create request has a few hundred bytes, plus at most
#: 256 KiB of environment variables.
MESSAGE_BYTES_MAX: Final = 4 * MIB
#: Maximum size of a single request. Decoding 1 MiB can block the server's event loop for 0.1 s.
REQUEST_BYTES_MAX: Final = 1 * MIB
#: Methods whose requests may reach `MESSAGE_BYTES_MAX`, because they contain many items, or data.
LARGE_REQUESTS: Final = frozenset(
    {
        "/prism.sandbox.v1.SandboxService/BatchCreateSandboxes",
        "/prism.agent.v1.SegmentService/WriteSegment",
    }
)
#: Size of one chunk of stdin, output, a file or a snapshot. Large enough for a small overhead per
#: chunk, and small enough that one stream does not delay the others.
CHUNK_BYTES_MAX: Final = 1 * MIB
#: Size of one HTTP/2 frame. With the default of 16 KiB, transfers need twice the CPU time. On a
#: 1 Gbit/s connection, a frame of this size delays other streams by 2 ms.
FRAME_BYTES_MAX: Final = 256 * KIB
#: `prismd recover` adds this number to the Raft term. It must far exceed the number of elections
#: that the lost members may have held without the surviving member. Agents detect a recovery by
#: this jump of the term.
RECOVERY_TERMS: Final = 1 << 20
#: Length of an RFC 1123 label, because the name of a sandbox is also its host name.
NAME_LENGTH_MAX: Final = 63
#: Request ids are short because the replicated state stores each one for an hour.
REQUEST_ID_LENGTH_MAX: Final = 128
#: Labels of one object, such as a sandbox. More are refused.
LABELS_MAX: Final = 64
#: Size of all environment variables of a sandbox. They are a part of the replicated state.
ENV_BYTES_MAX: Final = 256 * KIB
#: Size of the variables that a command adds. Linux has 2 MiB for all variables and arguments.
COMMAND_ENV_BYTES_MAX: Final = 1 * MIB
#: Environment variables in one request. Checking them blocks the event loop for a few milliseconds.
ENV_ENTRIES_MAX: Final = 8192
#: Size of a command, as Linux counts it: each argument takes its bytes, a NUL and a pointer.
ARGV_BYTES_MAX: Final = 2 * MIB
#: The NUL and the 64-bit pointer of one argument.
ARGUMENT_OVERHEAD_BYTES: Final = 9
#: Maximum size of an argument, or of NAME=VALUE. Linux accepts 128 KiB, including the final NUL.
ARGUMENT_BYTES_MAX: Final = 128 * KIB - 1
#: Size of the arguments for an image's own command. They are a part of the replicated state.
MAIN_ARGS_BYTES_MAX: Final = 32 * KIB
#: Size in UTF-8 of the command that tells whether a sandbox is ready. A longer one is refused.
READY_COMMAND_BYTES_MAX: Final = 4 * KIB
#: How long calls wait for a readiness check, if the spec does not say.
READY_TIMEOUT_S_DEFAULT: Final = 60
#: The longest wait for a readiness check that a spec may ask for.
READY_TIMEOUT_S_MAX: Final = 3600
#: PATH_MAX of Linux.
PATH_LENGTH_MAX: Final = 4096
#: Output that a history keeps of one command. This has room for any 30,000 characters, which is
#: what a model sees.
HISTORY_OUTPUT_BYTES_DEFAULT: Final = 128 * KIB
#: With this much output, the record of a step still fits into 1 MiB.
HISTORY_OUTPUT_BYTES_MAX: Final = 512 * KIB
#: A history whose last steps are unknown skips this many numbers, so that none gets other files.
SKIPPED_STEPS: Final = 1_000_000
#: So many steps in a row that change nothing can be answered without a second copy. A recovery
#: skips this many numbers, so that none gets other files.
UNCOPIED_STEPS_MAX: Final = 1000
#: Images that the control plane tracks for one node.
NODE_IMAGES_MAX: Final = 256
#: Total size of the references of these images, which are a part of the replicated state.
NODE_IMAGES_BYTES_MAX: Final = 32 * KIB
#: Number of objects that a node reports. The log entry that registers the node lists all objects;
#: later entries have only the changes.
INVENTORY_OBJECTS_MAX: Final = 20_000
#: The leader refuses a reported object with a longer reference, to bound the size of log entries.
INVENTORY_REFERENCE_LENGTH_MAX: Final = 200
#: Maximum number of further entries that only give a size for quotas, such as pulled images.
INVENTORY_SIZES_MAX: Final = 4000
#: Maximum number of layers of a snapshot. Each layer is four times as large as the next, so ten
#: layers are enough for all files.
SNAPSHOT_LAYERS_MAX: Final = 16
#: Reports about sandboxes in one batch of an agent.
BATCH_REPORTS_MAX: Final = 1000
#: Report batches that an agent may send without an acknowledgement (flow control). If it sends
#: more, the leader stops reading the agent's stream, which also carries the heartbeats.
REPORT_BATCHES_IN_FLIGHT_MAX: Final = 16
#: Upper bound for any size or count that an agent or a region reports. It is far above the
#: resources of any cluster, and the sum over all regions fits into 64 bits.
AMOUNT_MAX: Final = 1 << 55

#: Items in a page of a list if the request has no `page_size`.
PAGE_SIZE_DEFAULT: Final = 50
#: A larger `page_size` is refused.
PAGE_SIZE_MAX: Final = 1000
#: Requests in one batch, and copies of one fork. More are refused. It also bounds a gang.
BATCH_ITEMS_MAX: Final = 1000

#: Calls in progress per connection. Allows a burst of 10,000 creates, and leaves space for other
#: clients in the create queue of 12,000.
CALLS_PER_CLIENT_MAX: Final = 10_240
#: Calls in progress of all connections. A waiting call needs about 20 KiB of memory.
CALLS_MAX: Final = 40_960
#: Grants of one node. The leader checks their credentials with each renewal of the lease.
GRANTS_MAX: Final = 4096
#: Size of all requests in progress on one connection.
CALL_BYTES_PER_CLIENT_MAX: Final = 64 * MIB
#: Size of all requests in progress on all connections together.
CALL_BYTES_MAX: Final = 256 * MIB

#: The defaults are enough to install packages, run a test suite or use a browser. Nodes overcommit
#: their resources, so an idle sandbox does not take them from other sandboxes
#: (`prism_agent/linux/capacity.py`).
CPU_MILLICORES_DEFAULT: Final = 1000
#: A CPU limit of more than 256 cores is refused.
CPU_MILLICORES_MAX: Final = 256_000
#: The memory limit of a sandbox whose spec has none.
MEMORY_BYTES_DEFAULT: Final = 2 * GIB
#: By default, a node reserves a sandbox's memory limit divided by this number: 32 MiB of 2 GiB. An
#: idle sandbox needs less, and 24 GiB are enough for 500 sandboxes.
RESERVED_MEMORY_DIVISOR: Final = 64
#: A smaller memory limit is refused.
MEMORY_BYTES_MIN: Final = 16 * MIB
#: A larger memory limit is refused.
MEMORY_BYTES_MAX: Final = 4096 * GIB
#: The size of the disk of a sandbox whose spec has none.
DISK_BYTES_DEFAULT: Final = 10 * GIB
#: A smaller disk is refused.
DISK_BYTES_MIN: Final = 1 * MIB
#: A larger disk is refused.
DISK_BYTES_MAX: Final = 4096 * GIB
#: The size of a volume that is created without one.
VOLUME_BYTES_DEFAULT: Final = 10 * GIB
#: The smallest ext4 file system that has space for files.
VOLUME_BYTES_MIN: Final = 1 * MIB
#: A larger volume is refused.
VOLUME_BYTES_MAX: Final = 4096 * GIB
#: A spec that mounts more volumes is refused.
VOLUMES_PER_SANDBOX_MAX: Final = 16
#: Entries in `mounts` of one sandbox. Each entry must be mounted at each start.
MOUNTS_MAX: Final = 64
#: Entries in `mounts` that are images or snapshots. Each of their layers needs a mount, or a disk
#: of a virtual machine.
IMAGE_MOUNTS_MAX: Final = 16
#: Devices of one kind in a sandbox. No machine has more GPUs or GPU partitions than this.
DEVICES_MAX: Final = 256
#: The values of all secrets of a sandbox together must fit into the environment of a command.
SECRETS_PER_SANDBOX_MAX: Final = 32
#: Size in UTF-8 of the value of one secret. A larger one is refused.
SECRET_BYTES_MAX: Final = 32 * KIB
#: Hosts to which the proxy may send one secret.
SECRET_HOSTS_MAX: Final = 8
#: A shorter secret with hosts could appear by chance in responses, where the proxy redacts it.
HEADER_SECRET_BYTES_MIN: Final = 8
#: Size of a secret that has hosts. Common servers refuse longer headers.
HEADER_SECRET_BYTES_MAX: Final = 8 * KIB
#: The limit for the processes of a sandbox whose spec has none.
PROCESSES_DEFAULT: Final = 4096
#: A larger `processes_max` is refused.
PROCESSES_MAX: Final = 32_768
#: Programs start with a lower soft limit, and can raise it to this value (supervisor/src/limits.c).
OPEN_FILES_DEFAULT: Final = 1_048_576
#: A larger `open_files_max` is refused. It equals the kernel's default for `fs.nr_open`.
OPEN_FILES_MAX: Final = 1_048_576
#: A lower limit for the rate of output is refused.
OUTPUT_BYTES_PER_SECOND_MIN: Final = 1024
#: A higher one is refused too. The supervisor's protocol has the same maximum.
OUTPUT_BYTES_PER_SECOND_MAX: Final = 16 * GIB
#: A year. Longer lifetimes, time limits of commands and retentions of histories are refused.
TTL_S_MAX: Final = 366 * 24 * 3600
#: Time for the programs of a sandbox to end before they are killed, unless the request sets it.
GRACE_S_DEFAULT: Final = 5.0
#: The API refuses a longer grace period, and an agent shortens it to this value.
GRACE_S_MAX: Final = 300.0
#: The default time for a call on a sandbox. A new machine can replace a lost one in this time.
SANDBOX_WAIT_S: Final = 600.0
#: A command with ON_DISCONNECT_KILL is killed after this time without a client, in which its node
#: had a lease. Elections and daemon restarts take a few seconds.
DISCONNECT_GRACE_S: Final = 30.0
#: Priorities range from minus this value to this value. Others are refused.
PRIORITY_MAX: Final = 1000

#: Interval of pings on an idle gRPC connection, which detect a dead peer.
KEEPALIVE_S: Final = 10
#: Time allowed for a connection attempt.
CONNECT_TIMEOUT_S: Final = 2.0
#: First delay between two connection attempts, so that a restarted peer is found soon.
RECONNECT_MIN_S: Final = 0.1
#: The delay doubles up to this time, so that an absent peer does not cause much traffic.
RECONNECT_MAX_S: Final = 2.0


def project_limit(total: int, of_others: int) -> int:
    """Return how much one project may use of a shared resource that has no quota.

    The limit is three quarters of what the other projects leave free, so capacity remains for the
    next project. For example, if the others use 20 of 100, the limit is 60.
    """
    return (total - of_others) * 3 // 4


#: Number of earlier folders in the object store on which one replica can depend. The replicated
#: state stores their names.
STORED_NEEDS_MAX: Final = 32
#: Number of references that one archive may give to its images. They are committed together.
IMPORTED_MAX: Final = 1000
#: Number of files in a layer, and thus in a data set. Each file takes about 400 bytes of the
#: worker's memory.
LAYER_FILES_MAX: Final = 1_500_000
#: A file of at least this size gets its own chunks, so its data is stored only once, even if many
#: layers contain it. Smaller files share chunks with their neighbours, which programs often read
#: too.
OWN_CHUNKS_BYTES: Final = 64 * KIB
#: Size of a data set. The index of its layer must not have more than 128 MiB.
DATA_SET_BYTES_MAX: Final = 500 * GIB
#: Archives from which an import can copy.
IMPORT_BASES_MAX: Final = 2
#: The client receives this much of the beginning of each of these archives.
IMPORT_HEAD_BYTES: Final = 1000 * KIB

#: The highest step of a parent. JavaScript would round higher numbers.
STEP_MAX: Final = 2**53
