"""Remedies: backings, metadata and the adoption of existing data."""

_OVERWRITE = "`replctl volume adopt VOL --discard`"
_RESTART = "`replctl volume stop VOL && replctl volume start VOL`"

REMEDIES = {
    "BACKING_MISSING": f"Mount or connect the disk, and run {_RESTART}. If it is lost and the "
    f"peer has every write, put a new one in its place, and overwrite that with {_OVERWRITE}.",
    "BACKING_UNREADABLE": "Check the backing's path and permissions, and `dmesg` for disk errors. "
    f"Then run {_RESTART}.",
    "BACKING_SIZE": f"Enlarge the backing, or put the right one in its place. Then run {_RESTART}.",
    "BACKING_FOREIGN": f"Put the right backing back, and run {_RESTART}. If this one is to be "
    f"overwritten from the peer, run {_OVERWRITE}. That drops this node's snapshots.",
    "BACKING_UNKNOWN": "If the backing holds the volume's data, run `replctl volume adopt VOL`. "
    f"If it may be overwritten from the peer, run {_OVERWRITE}.",
    "BACKING_IN_USE": "End the use that the message names. The volume then opens by itself.",
    "BACKING_EXPOSED": "Install the udev rule `63-repl-hide.rules` for this device, so that the "
    "host does not write to it.",
    "BACKING_UNVERIFIED": "Make sure that `backing` leads to the right disk. Prefer a path in "
    "`/dev/disk/by-id`.",
    "BACKING_DOUBTED": "Keep the peer running until the nodes are in sync. If the backing was not "
    "restored or replaced, check its disk.",
    "BACKING_DRBD": "After the adoption, and before the first write, erase DRBD's signature with "
    "the `wipefs` command in the text.",
    "BACKING_LARGER": "If the rest of the backing holds data of the volume, a grow cannot take "
    "it in. Adopt the backing again with its whole size, as the text describes. "
    "Otherwise nothing needs to be done.",
    "METADATA_CORRUPT": "If only this replica has the data, keep it as `replctl status VOL` says. "
    f"If the peer has every write, overwrite this replica with {_OVERWRITE}.",
    "METADATA_DAMAGED": "Check the disk under `state_dir`, and let any resync finish.",
    "METADATA_FORMAT": "Run the version of repld that wrote the metadata, or a newer one.",
    "METADATA_MISMATCH": "Make the configuration match what the message names, or put the right "
    "metadata file into `state_dir`.",
    "DISK_FAILED": "If this node was primary and its peer is in sync, promote the peer. Read "
    f"`dmesg`. After a passing error, run {_RESTART}. Otherwise replace the disk between these two "
    f"commands, and overwrite it with {_OVERWRITE}, but only while the peer has every write.",
    "DISK_FULL": "Free some space under the backing. The volume then continues by itself. "
    "`preallocate = true` reserves the space in advance.",
    "SPACE_NOT_RESERVED": f"Free some space under the backing and run {_RESTART}, or remove "
    "`preallocate`.",
    "STORAGE_IN_RAM": "Unless this is a trial, move the backing and `state_dir` to a disk.",
    "CACHE_LOST": "Let the nodes connect. They compare the regions that were being written.",
    "ADOPT_NOT_NEEDED": "Use the volume as it is. To overwrite this replica from the peer, add "
    "`--discard`.",
    "ADOPT_SIZE": "Set `size` on both nodes to the number in the message, and run "
    "`replctl config reload`.",
    "ADOPT_STALE": "Keep the other node's backing instead: adopt it there. Then overwrite this "
    f"one with {_OVERWRITE}.",
    "ADOPT_PRIMARY": "If the peer has the data to keep, run `replctl demote VOL` here first.",
    "COPY_ADOPTED": "Run `replctl promote VOL` on this node to serve the data.",
    "COPY_DISCARDED": "Wait for the resync with `replctl wait VOL --for in-sync`.",
}
