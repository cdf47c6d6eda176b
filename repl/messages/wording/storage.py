"""Backings, metadata and the adoption of existing data."""

from repl.messages.settings import restart
from repl.messages.wording import Code

_OVERWRITE = "`replctl volume adopt VOL --discard`"
_RESTART = f"`{restart('VOL')}`"


CODES = {
    "BACKING_MISSING": Code(
        error="The metadata exists but the backing does not. No new backing is created.",
        remedy=f"Mount or connect the disk, and run {_RESTART}. If it is lost and the peer has "
        f"every write, put a new one in its place, and overwrite that with {_OVERWRITE}.",
    ),
    "BACKING_UNREADABLE": Code(
        error="The backing cannot be opened.",
        remedy="Check the backing's path and permissions, and `dmesg` for disk errors. Then run "
        f"{_RESTART}.",
    ),
    "BACKING_SIZE": Code(
        error="The backing is smaller than the volume, or gives no size where none is set.",
        remedy=f"Put the right backing in its place, or enlarge a new one. Then run {_RESTART}. "
        "Enlarging a backing that was cut short does not bring its data back: if the peer has "
        f"every write, replace the backing and overwrite it with {_OVERWRITE}.",
    ),
    "BACKING_FOREIGN": Code(
        error="The backing is not the one that the metadata was made for.",
        remedy=f"Put the right backing back, and run {_RESTART}. If this one is to be overwritten "
        f"from the peer, run {_OVERWRITE}. That drops this node's snapshots.",
    ),
    "BACKING_UNKNOWN": Code(
        error="The backing holds data of unknown origin and the volume has no metadata.",
        remedy="If the backing holds the volume's data, run `replctl volume adopt VOL`. If it "
        f"may be overwritten from the peer, run {_OVERWRITE}.",
    ),
    "BACKING_IN_USE": Code(
        error="Another process uses the backing or has locked the metadata.",
        remedy="End the use that the message names. The volume then opens by itself.",
    ),
    "SNAPSHOTS_MOVING": Code(
        error="The volume is closed on this node while its snapshots move to a new `snapshot_dir`.",
        remedy="Wait. The volume then opens by itself. If you stop it, no snapshot is lost, and "
        "the next start begins again.",
    ),
    "SNAPSHOTS_MOVED": Code(event=("info", "The snapshots are now in the new `snapshot_dir`.")),
    "SNAPSHOTS_NOT_MOVED": Code(
        error="The snapshots could not be moved to the new `snapshot_dir`, and stay where they "
        "were.",
        event=("warning", "The volume runs with its snapshots in their former directory."),
        remedy="Mount or create the new directory, free some space there, or change "
        "`snapshot_dir` back. Then stop and start the volume on that node.",
    ),
    "BACKING_EXPOSED": Code(
        event=("warning", "The host may activate LVM or md inside a backing device."),
        remedy="Install the udev rule `63-repl-hide.rules` for this device, so that the host does "
        "not write to it.",
    ),
    "BACKING_UNVERIFIED": Code(
        event=("warning", "A backing device's identity could not be verified at this start."),
        remedy="Make sure that `backing` leads to the right disk. Prefer a path in "
        "`/dev/disk/by-id`.",
    ),
    "BACKING_DOUBTED": Code(
        event=(
            "warning",
            "A backing may lack data that this node wrote, so all of it is compared with the peer.",
        ),
        remedy="Keep the peer running until the nodes are in sync. If the backing was not "
        "restored or replaced, check its disk.",
    ),
    "BACKING_DRBD": Code(
        event=("warning", "A backing still carries DRBD's metadata."),
        remedy="After the adoption, and before the first write, erase DRBD's signature with the "
        "`wipefs` command in the text.",
    ),
    "BACKING_LARGER": Code(
        event=("warning", "An adopted backing extends beyond the end of the volume."),
        remedy="If the rest of the backing holds data of the volume, a grow cannot take it in. "
        "Adopt the backing again with its whole size, as the text describes. Otherwise nothing "
        "needs to be done.",
    ),
    "METADATA_CORRUPT": Code(
        error="The metadata cannot be trusted.",
        remedy="If only this replica has the data, keep it as `replctl status VOL` says. If the "
        f"peer has every write, overwrite this replica with {_OVERWRITE}.",
    ),
    "METADATA_DAMAGED": Code(
        event=("warning", "Part of the metadata was damaged; the text says how it was read."),
        remedy="Check the disk under `state_dir`, and let any resync finish.",
    ),
    "METADATA_FORMAT": Code(
        error="The metadata has another format version.",
        remedy="Run the version of repld that wrote the metadata, or a newer one.",
    ),
    "METADATA_MISMATCH": Code(
        error="The metadata belongs to another volume, or has too many peers.",
        remedy="Make the configuration match what the message names, or put the right metadata "
        "file into `state_dir`.",
    ),
    "DISK_FAILED": Code(
        error="The local replica has failed: a read, a write or a sync returned an error.",
        event=("error", "The local replica has failed and is no longer used."),
        remedy="If this node was primary and its peer is in sync, promote the peer. Read "
        f"`dmesg`. After a temporary error, run {_RESTART}. Otherwise replace the disk between "
        f"these two commands, and overwrite it with {_OVERWRITE}, but only while the peer has "
        "every write.",
    ),
    "DISK_FULL": Code(
        event=("error", "No space is left for the local replica. Requests wait; none fails."),
        blocker="No space is left for the node's replica.",
        remedy="Free some space under the backing. The volume then continues by itself. "
        "`preallocate = true` reserves the space in advance.",
    ),
    "SPACE_NOT_RESERVED": Code(
        event=("warning", "A backing's space could not be reserved as configured."),
        remedy=f"Free some space under the backing and run {_RESTART}, or remove `preallocate`.",
    ),
    "STORAGE_IN_RAM": Code(
        event=("warning", "A backing or the state directory is in RAM; a reboot erases it."),
        remedy="Unless this is a trial, move the backing and `state_dir` to a disk.",
    ),
    "CACHE_LOST": Code(
        event=("warning", "This node lost power, and its replica may have lost unsynced writes."),
        remedy="Let the nodes connect. They compare the regions that were being written.",
    ),
    "ADOPT_NOT_NEEDED": Code(
        error="The volume's metadata already records data.",
        remedy="Use the volume as it is. To overwrite this replica from the peer, add `--discard`.",
    ),
    "ADOPT_SIZE": Code(
        error="The volume would cut off the backing's data, or include DRBD's metadata.",
        remedy="Only a volume that is defined in configuration files can be given another size "
        "before an adoption. Set its `size` on both nodes to the number in the message, and run "
        "`replctl config reload`.",
    ),
    "ADOPT_STALE": Code(
        error="DRBD's metadata marks the backing as outdated or inconsistent.",
        remedy="Keep the other node's backing instead: adopt it there. Then overwrite this one "
        f"with {_OVERWRITE}.",
    ),
    "ADOPT_PRIMARY": Code(
        error="A primary's replica cannot be discarded.",
        remedy="If the peer has the data to keep, run `replctl demote VOL` here first.",
    ),
    "COPY_ADOPTED": Code(
        event=("warning", "An operator declared this replica to be the volume's data."),
        remedy="Run `replctl promote VOL` on this node to serve the data.",
    ),
    "COPY_DISCARDED": Code(
        event=("warning", "An operator discarded this replica; it is resynced from the peer."),
        remedy="Wait for the resync with `replctl wait VOL --for in-sync`.",
    ),
    "VOLUME_RENAMED": Code(
        event=("info", "The replica's files have got the new name of their volume.")
    ),
}
