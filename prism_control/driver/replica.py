"""This member's copy of the replicated state, with change notifications."""

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from prism_control.state.commands import Proposal
from prism_control.state.events import Event, SandboxChanged
from prism_control.state.machine import Machine
from prism_control.state.secrets import ENCRYPTED, TICKET_KEY
from prism_control.state.snapshot import encode_snapshot
from prism_daemon_base.notifier import KeyedNotifier, Notifier

Listener = Callable[[list[Event]], None]


class Replica:
    """Applies committed entries to a `Machine` and notifies listeners of the changes."""

    def __init__(self) -> None:
        #: The current state. A snapshot from another member replaces the whole object.
        self.machine = Machine()
        #: Notified after each entry that changed something.
        self.changed = Notifier()
        #: Notified by sandbox id, after each entry that changed the sandbox.
        self.sandbox_changed = KeyedNotifier()
        #: Notified when the command version of the cluster may have risen.
        self.version_changed = Notifier()
        #: Called with the events of each entry, in log order.
        self.listener: Listener | None = None

    def apply(self, index: int, data: bytes, proposal: Proposal | None = None) -> object:
        """Apply one entry and return the results of its commands.

        Args:
            index: Log index of the entry.
            data: Encoded commands of the entry.
            proposal: The decoded form of `data`, if known.
        """
        version = self.machine.command_version
        results, events = self.machine.apply(index, proposal or data)
        if self.machine.command_version != version:
            self.version_changed.notify()
        if events:
            if self.listener is not None:
                self.listener(events)
            self.sandbox_changed.notify_each(
                event.row.id for event in events if isinstance(event, SandboxChanged)
            )
            self.changed.notify()
        elif index in self.machine.list_changes.values():  # such as tokens, which have no events
            self.changed.notify()
        return results

    def snapshot(self) -> Callable[[], Iterable[bytes]]:
        """Freeze the current state; return a function that encodes it, in any thread."""
        view = self.machine.snapshot_view()
        return lambda: encode_snapshot(view)

    def backup(self) -> Iterable[bytes]:
        """Return the encoded state for a backup.

        It has secrets and passwords only if they are encrypted, because people copy backups. The
        key for tickets is never in it.
        """
        view = self.machine.snapshot_view()
        logins = (each for each in view.registry_logins if each.password.startswith(ENCRYPTED))
        secrets = (
            each
            if each.value.startswith(ENCRYPTED) and each.name != TICKET_KEY
            else replace(each, value="")
            for each in view.secrets
        )
        return encode_snapshot(replace(view, registry_logins=tuple(logins), secrets=tuple(secrets)))

    def restore(self, chunks: Iterable[bytes]) -> Callable[[], None]:
        """Decode a snapshot, in any thread.

        Returns:
            A function that makes the decoded state the current one. Call it on the event loop.
        """
        machine = Machine.from_snapshot(chunks)

        def activate() -> None:
            self.machine = machine
            self.sandbox_changed.notify_all()
            self.version_changed.notify()
            self.changed.notify()

        return activate
