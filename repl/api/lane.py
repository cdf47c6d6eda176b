"""The lane in words: its line in the status, and why a request takes the Python path."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from repl.api.schema import LaneStatus
from repl.api.summaries import Line

#: A volume in its steady state reaches this share. Below it, the status explains the reason.
USUAL_SHARE: Final = 0.95
#: Every reason in `LaneStatus`, with its meaning and its remedy. The reference lists them.
REASONS: Final = {
    # The worker does not use the lane.
    "off": "The volume has `lane = false`, or the daemon's environment has `REPL_LANE=off`; "
    "remove that to use the lane.",
    "not_built": "This installation lacks the C modules; install the Debian package, or install "
    "again with a C compiler and Python's headers.",
    "writeback": "The backing is used through the page cache; the lane needs "
    '`cache = "direct"` and a filesystem that allows direct I/O.',
    "no_io_uring": "The kernel or a sandbox refuses io_uring; allow it, and restart the volume.",
    "forwarding": 'The volume has `export = "any"`, which keeps its clients\' requests in Python; '
    'use `"primary"` if speed matters more.',
    # The client's requests.
    "command": "The request is a trim, a zeroing or a block status, or has a flag other than FUA, "
    "which is normal during `mkfs` or `fstrim`.",
    "size": "The request is over 1 MiB, covers a part of a sector, or writes the volume's last "
    "byte; align the client's requests, and limit their size.",
    "limit": "More than 32 clients are busy, or too many requests are in flight; use fewer "
    "connections or shorter queues.",
    "new_writer": "A client's first write waits until no write of an earlier connection can take "
    "effect, which needs no action.",
    "pin": "The write changes one of the few blocks whose checksums identify the backing, which "
    "needs no action.",
    "intent_slots": "Writes are scattered over more extents than can have write intents at once; "
    "`wide_intents = true` on both nodes avoids that.",
    # The link and the disk.
    "link": "Writes wait for the link to another replica; if that lasts, the link limits the "
    "volume's speed.",
    "slow": "A request took over 0.1 s, so Python took over to apply the timeouts; if that is "
    "frequent, check the disks and the link.",
    "disk_full": "A write has found no free space; free some under the backing.",
    "disk_error": "The disk has returned an error, or a repaired sector must be read back; check "
    "the disk.",
    "damage": "A replica has damaged or differing blocks, so requests are checked against their "
    "list; heal them with `replctl verify VOL --heal`.",
    # The volume's state.
    "role": "The node's role is changing, or its replica is not in service; this ends when the "
    "volume is served again.",
    "frozen": "The primary holds requests back, as after the loss of its peer; the status says "
    "what it waits for.",
    "lease": "The primary waits for its lease to be renewed; if that is frequent, check the link "
    "and etcd.",
    "generation": "The primary is storing a new generation, or a replica has just joined or "
    "left, which needs no action.",
    "member": "A replica that writes wait for is connecting or being resynced; this ends when it "
    "is in sync.",
    "growth": "The volume's size is changing; this ends with the grow.",
    "snapshot": "Writes wait while a snapshot is being taken or changed, which needs no action.",
    "undo": "An undo version is kept whole, so each write first saves the old block; "
    "this lasts for as long as `replctl undo list` shows it as whole.",
    "resting": "The volume was idle, and Python takes the first requests after a pause, which "
    "needs no action.",
    # The hand-over between the two paths.
    "control_frame": "The write arrived behind another message of the peer, such as a ping or "
    "resync data, which needs no action.",
    "closed": "A connection of a client or a peer has ended, which needs no action.",
    "recalled": "The write began in the lane, and Python finished it to keep it in order with "
    "other work, which needs no action.",
}


def lines(lane: LaneStatus) -> Iterator[Line]:
    """Yield the lane's state, its recent share, and the main reason for the Python path."""
    share, reason = lane["recent_share"], lane["recent_reason"]
    if lane["state"] == "unavailable":
        yield "Lane", f"unavailable: {lane['why_unavailable']}"
        yield from _explanation(lane["why_unavailable"])
    elif lane["state"] != "on":
        yield "Lane", lane["state"]
    elif share is None:
        yield "Lane", "on, no requests yet"
    elif not reason:
        yield "Lane", "on, all recent requests"
    else:
        # Rounded down, so that 100 % never stands beside a reason.
        percent = math.floor(share * 1000) / 10
        yield "Lane", f"on, {percent:g} % of recent requests; most often declined for: {reason}"
        if share < USUAL_SHARE:
            yield from _explanation(reason)


def _explanation(reason: str) -> Iterator[Line]:
    """Yield nothing for a reason of a later release."""
    if reason in REASONS:
        yield "", REASONS[reason].replace("`", "")
