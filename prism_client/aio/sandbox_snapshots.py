"""The methods of `AsyncSandbox` that save, compare and restore its files."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import cast

from prism_client.aio.grading import SUBMISSION_BYTES_MAX, Submission, take_submission
from prism_client.aio.histories import AsyncStep, read_history
from prism_client.aio.models import SnapshotInfo
from prism_client.aio.operations.images import commit_sandbox, create_snapshot, restore_sandbox
from prism_client.aio.sandbox_base import AsyncSandboxBase
from prism_client.aio.snapshot_files import AsyncDiff, AsyncSnapshot, compare
from prism_client.arguments import to_bytes
from prism_contract.image_names import step_name


class AsyncSandboxSnapshots(AsyncSandboxBase):
    """Makes images, snapshots, diffs and submissions of a sandbox, and restores it."""

    async def commit(self, image: str, *, changes: Sequence[str] = ()) -> str:
        """Make an image of the files of the sandbox, for new sandboxes, Docker and Podman.

        The image does not include the sandbox's environment variables. The commands in the sandbox
        keep running, but cannot write files meanwhile. The image is stored on the sandbox's node,
        and new sandboxes that use the image are placed on that node.

        Args:
            image: Reference for the image, such as "team/app:v1".
            changes: Instructions of a Dockerfile that change its settings, such as "USER app".

        Returns:
            The digest of the image.

        Raises:
            WrongStateError: The sandbox has the image "host", which no other machine has.
        """
        return (await commit_sandbox(self._reference, image, changes)).digest

    async def snapshot(
        self,
        name: str = "",
        *,
        ttl: float | str | None = None,
        labels: Mapping[str, str] | None = None,
        with_memory: bool | None = None,
    ) -> AsyncSnapshot:
        """Save the sandbox, and return the name of the snapshot.

        `create(snapshot=name)` starts new sandboxes from it, and `restore(name)` goes back to it.
        Programs continue to run.

        Args:
            name: Name of the snapshot. By default the cluster chooses one.
            ttl: Time after which the snapshot is removed, in seconds or such as "1h": at most a
                day. Default: the snapshot does not expire.
            labels: Labels of the snapshot, by which `snapshots.list` can find it.
            with_memory: Also checkpoint the running processes, so that they continue in each new
                sandbox. Default: if there are any, and `SandboxInfo.can_save_memory` is true.

        Raises:
            AlreadyExistsError: There is a snapshot with this name.
            WrongStateError: `with_memory` is True, but the processes cannot be saved.
        """
        saved = await create_snapshot(
            self._reference, name, memory=with_memory, ttl=ttl, labels=labels
        )
        if self._origin is not None and self._origin.name == saved.name:
            self._origin = None
        return AsyncSnapshot(saved.name, self._connection)

    async def diff(self, since: str | int = "", *, path: str = "/") -> AsyncDiff:
        """Return the paths that were added, changed and removed. Programs continue to run.

        The node compares the files, so no program in the sandbox can hide a change. Timestamps and
        volumes are not compared. A virtual machine reports its own files, so its root can lie.

        Args:
            since: Name of the snapshot with the earlier files, or the number of a step of this
                sandbox's history. Default: the image or the snapshot from which the sandbox was
                created, or to which it was last restored. A restore to one of its own steps does
                not change the default.
            path: Compare only this directory or file.

        Raises:
            WrongStateError: The sandbox is a virtual machine that is paused.
        """
        since = self._snapshot_name(since)
        return await compare(self._connection, since, path, sandbox=self._reference)

    async def submission(
        self,
        since: str | int,
        paths: Sequence[str],
        *,
        exclude: Sequence[str] = (),
        limit: int | str = SUBMISSION_BYTES_MAX,
    ) -> Submission:
        """Return the changes that are to be graded. `Prism.create_grader` takes them.

        Only regular files, directories, removals and links are taken. A link must stay in `paths`,
        or lead to a program of the task. `Submission.ignored` lists all other changes that are not
        excluded. The sandbox is not needed afterwards.

        Args:
            since: Name of the task's snapshot, or the number of a step of this sandbox's history.
            paths: The files and directories that the model may change: absolute paths. Symbolic
                links in them are followed as they are in the task, also for `exclude`.
            exclude: Files below `paths` that the model may not change: names such as `conftest.py`
                or `test_*`, or absolute paths. A directory is excluded with all its contents.
            limit: The largest size of the changed files in `paths`: bytes, or a text such as "1Mi".

        Raises:
            SubmissionError: The changes are too large, a path is too long, or a file of the task
                was replaced by a link that leads out of `paths`.
            WrongStateError: The sandbox is a virtual machine that is paused.
        """
        size_bytes = to_bytes("limit", limit)
        with self._reference.checking_recoveries():
            taken = await take_submission(
                self._connection,
                self.id,
                since=self._snapshot_name(since),
                paths=paths,
                exclude=exclude,
                limit=size_bytes,
                origin=self._origin,
            )
        return replace(taken, history_s=self._sandbox.spec.history.ToNanoseconds() / 1e9)

    async def history(self, *, first: int = 0, search: str = "") -> list[AsyncStep]:
        """Return the steps of the sandbox so far, as `Prism.history` does."""
        return await read_history(self._connection, self.id, first, search)

    async def restore(self, snapshot: str | int | SnapshotInfo) -> list[str]:
        """Replace all files by those of a snapshot, and start the sandbox again.

        The sandbox may be running, paused or stopped. It keeps its id, name, node, settings and
        volumes. Its programs are killed, and its own command starts again.

        Args:
            snapshot: A snapshot of the project, or its name. It can be a snapshot of another
                sandbox. A number means that step of this sandbox's history.

        Returns:
            The other programs that were running at the time of the snapshot, and are gone now.

        Raises:
            NotFoundError: There is no such snapshot.
            WrongStateError: With the reason RESTORE_FAILED, the snapshot cannot be reached or does
                not fit. The sandbox has kept its files and its programs.
            NoCapacityError: The sandbox is stopped, and its node cannot start it now.
        """
        name = self._snapshot_name(snapshot)
        self._origin = None
        self._sandbox = await restore_sandbox(self._reference, name)
        return [*self._sandbox.lost_programs]

    def _snapshot_name(self, snapshot: str | int | SnapshotInfo | None) -> str:
        """Return the name of a snapshot, or of the step of this sandbox with a number."""
        if snapshot is None:
            raise TypeError(
                "None is neither a snapshot nor a step: a result has a `step` only if its sandbox "
                'was created with a history, such as history="7d"'
            )
        if isinstance(snapshot, int):
            return step_name(self.id, snapshot)
        return cast("str", getattr(snapshot, "name", snapshot))
