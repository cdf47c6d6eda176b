"""The remedies for the codes of `replctl volume grow`."""

from __future__ import annotations

from repl.api.remedies import NOTHING

REMEDIES = {
    "GROW_SMALLER": "Give a larger size. To get a smaller volume, create one and copy the data.",
    "GROW_NO_ROOM": "On the node that the message names, enlarge the backing device or make room "
    "in the filesystem. Then repeat `replctl volume grow VOL SIZE`. A replica that has missed a "
    "grow follows by itself once it has room.",
    "GROW_NOT_BLANK": "On the node that the message names, save that data or use another backing. "
    "To zero it for good, run `replctl volume grow VOL SIZE --overwrite NODE --confirm VOL`. If "
    "that node has missed the grow, run the command there.",
    "GROW_INCOMPLETE": "Remove the cause that the message names. Then repeat "
    "`replctl volume grow VOL SIZE` with the total size, which finishes the grow.",
    "GROW_FAILED": "Replication has stopped. As `replctl status VOL` says, enlarge this node's "
    "backing, or decide about the data behind the volume's end. The replica then grows and resyncs "
    "by itself.",
    "REPLICA_RESIZED": NOTHING,
    "VOLUME_GROWN": "Reconnect the NBD clients that need the new size.",
    "SIZE_DIFFERS": "Set `size` to the stored size, or remove the key. To enlarge the volume, run "
    "`replctl volume grow VOL SIZE`.",
}
