"""The journal record of one sandbox."""

from prism_agent.reconciler.model import Desired, Phase, RecordedState, WantedSandbox


class Record(RecordedState, kw_only=True, omit_defaults=True):
    """The journal record of one sandbox. The field names are part of its encoding."""

    runtime: str = ""
    #: Wall clock time at which the sandbox entered its phase.
    phase_time_s: float = 0.0

    # ── the running sandbox ──
    #: Boot ID of the machine when the sandbox was started. A reboot ends all its processes.
    boot_id: str = ""
    #: The state that the runtime needs to find the sandbox again. Only runtimes read it.
    runtime_state: dict[str, int | str] = {}  # noqa: RUF012  # msgspec copies it
    #: Its network device; empty means that it has no network.
    device: str = ""
    #: Its address in its private network; empty means that it has none.
    address: str = ""
    #: The index of the reserved port range of its relay.
    port_reserve: int = 0
    #: Digest of its image; empty means the image `host`. A stopped sandbox needs the same image
    #: again, even if the reference in its spec now stands for another one.
    image: str = ""
    #: Ids of the layers of a snapshot that lie between that image and its disk, the lowest first.
    layers: tuple[str, ...] = ()
    #: For each mounted image or snapshot: its digest and its layers, like `image` and `layers`.
    mounted: tuple[tuple[str, tuple[str, ...]], ...] = ()
    #: Whether the sandbox's new disk had files of the snapshot that are not in `layers`.
    began_with_disk: bool = False
    #: Changes whenever it gets a new disk from a snapshot.
    disk_number: int = 0
    #: Wall clock time at which the sandbox last mounted its image.
    mounted_s: float = 0.0
    #: The `epoch` of an unfinished start that resumes saved memory; 0 if there is none.
    resuming_epoch: int = 0
    #: If it was moved here with a history: the number of its next step at that time.
    next_step: int = 0
    #: Wall clock time at which it was moved or recovered here, without its earlier output, or 0.
    moved_s: float = 0.0
    #: Full names of its devices, such as nvidia.com/gpu=0.
    devices: tuple[str, ...] = ()
    #: Whether the next command must wait for the readiness check, or learn of `start_problem`.
    awaits_ready: bool = False
    #: Why the start command could not be executed.
    start_problem: str | None = None
    #: The sessions of the processes of the start command, inside the sandbox.
    start_sessions: tuple[int, ...] = ()
    #: Whether the start command waits for the first exec or connection.
    awaits_demand: bool = False
    #: Whether an update has changed the start command, and the earlier one may still run.
    must_replace_main: bool = False
    #: Whether the start command was changed after other commands may have run.
    has_late_main: bool = False
    #: Whether its machine was killed before it had written its disk. A start resets this.
    has_lost_writes: bool = False

    @property
    def disk_key(self) -> str:
        """A key that identifies the sandbox's current disk on this node."""
        return f"{self.sandbox_id}/{self.wanted.placed_epoch}/{self.disk_number}"

    @property
    def images(self) -> set[str]:
        """The digests of its own image, and of those that it mounts."""
        return {self.image, *(digest for digest, _ in self.mounted)} - {""}

    @classmethod
    def unassigned(cls, sandbox_id: str, name: str, runtime: str) -> "Record":
        """Return the record of a sandbox that the agent creates by itself, such as for a probe.

        If the agent process ends, the next one deletes such a sandbox.
        """
        wanted = WantedSandbox(sandbox_id, 0, Desired.DELETED, 0, name, grace_s=0.0)
        return cls(wanted, Phase.DELETING, 0, runtime=runtime)
