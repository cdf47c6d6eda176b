"""What the services of one volume know about their node."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from repl.attach.host.processes import ProcessId
from repl.attach.registry import Folder, Phase, Record
from repl.node.supervisor.attachment_status import device_record


@dataclass(slots=True)
class Site:
    """A volume on this node, as its services see it."""

    volume: str
    node: str
    control: Path
    #: The `valid_lft` of a floating address, in whole seconds.
    address_lifetime_s: int
    #: The directory of the volume's `mount:` service, or "".
    directory: str
    #: Whether the worker has just confirmed that this node serves the volume and has its lease.
    is_confirmed: Callable[[], bool]
    #: Whether the daemon is about to stop.
    is_closing: Callable[[], bool]
    #: Records an event of the volume, given its code, text and fields.
    emit: Callable[..., None]
    backing: Path
    #: Whether `replctl set` changes its `start` list, and not the files.
    is_in_catalogue: bool = False
    #: The volume whose services mount this one as its holder, or "".
    leader: str = ""
    #: The directory of each other volume that the services mount.
    other_mounts: Mapping[str, str] = field(default_factory=dict)
    #: Once the volume has left the list: the monitor of the device that its services had.
    last_monitor: ProcessId | None = None

    def of_other(self, volume: str, directory: str) -> Site:
        """Return the site of a volume that this one's services mount."""
        return replace(
            self, volume=volume, directory=directory, leader=self.volume, other_mounts={}
        )

    @property
    def run(self) -> Path:
        """The directory of the control socket, which also holds the records of attachments."""
        return self.control.parent

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables for the programs of services."""
        return {
            "REPL_VOLUME": self.leader or self.volume,
            "REPL_NODE": self.node,
            "REPL_SOCKET": str(self.control),
        }

    def attachment(self) -> Record | None:
        """Return the record of the device on the local replica, or with `leader` of a holder's."""
        record = Folder(self.run, self.volume).load()
        if record is not None and self.last_monitor not in (None, record.guardian):
            return None  # someone else has attached the volume since
        if record is not None and self.leader:
            return record if record.holder or record.phase is Phase.ATTACHING else None
        return None if record is None or record.holder else record

    def device(self) -> str:
        """Return the path of that device while it exists, or else ""."""
        record = device_record(self.run, self.volume)
        if record is not None and self.last_monitor not in (None, record.guardian):
            return ""
        return record.device if record and bool(record.holder) == bool(self.leader) else ""
