"""The lane in words: its lines in the status, and why a request takes the Python path."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final, NamedTuple

from repl.api.schema import LaneStatus
from repl.health.summaries import Line


class Reason(NamedTuple):
    """Why requests miss the lane, for an operator who has never heard of it."""

    #: A clause that can follow "because".
    cause: str
    advice: str = "No action is needed."


#: A volume in its steady state reaches this share. Below it, the status adds the advice.
USUAL_SHARE: Final = 0.95
#: Every reason in `LaneStatus`. The reference lists them.
REASONS: Final = {
    # The worker does not use the lane.
    "off": Reason(
        "it is turned off",
        "To turn it on, remove `lane = false` from the volume's settings, and `REPL_LANE=off` from "
        "the daemon's environment.",
    ),
    "not_built": Reason(
        "repl was installed without its C modules",
        "Install the Debian package, or install again with a C compiler and Python's headers.",
    ),
    "no_xxhash": Reason(
        "they were checked reads, and repl was compiled without the header of libxxhash",
        "Install the Debian package, or install `libxxhash-dev` and then repl again.",
    ),
    "writeback": Reason(
        "the backing is used through the page cache",
        'Set `cache = "direct"`, and use a filesystem that allows direct I/O.',
    ),
    "no_io_uring": Reason(
        "the kernel or a sandbox refuses io_uring", "Allow io_uring, and restart the volume."
    ),
    "forwarding": Reason(
        'the volume has `export = "any"`',
        'Set `export = "primary"` if clients need not connect to a secondary.',
    ),
    "io_limit": Reason(
        "they had to wait for the volume's `iops_limit` or `bandwidth_limit`",
        "If the volume should be faster, raise that limit.",
    ),
    # The client's requests.
    "command": Reason(
        "they were discards, zeroings or other special commands",
        "That is normal during `mkfs` or `fstrim`.",
    ),
    "size": Reason(
        "they were over 1 MiB, not aligned to the disk's sectors, or wrote the volume's last byte",
        "Align the client's requests, and limit their size to 1 MiB.",
    ),
    "limit": Reason(
        "over 32 clients were busy, or too many requests were in flight",
        "Use fewer connections or shorter queues.",
    ),
    "memory": Reason(
        "the clients' requests and unread replies had reached `total_bytes`",
        "Look for clients that read no replies, or raise `total_bytes` in `[nbd.limits]`.",
    ),
    "backlog": Reason(
        "a client read its replies more slowly than the disk delivered them",
        "That is normal for large reads. The client or its network limits the speed.",
    ),
    "new_writer": Reason(
        "a new client's first write must be ordered after those of earlier connections"
    ),
    "pin": Reason("they changed one of the few blocks by which repl recognises its disk"),
    "intent_slots": Reason(
        "writes were scattered over more regions than the write-intent bitmap tracks at once",
        "Set `wide_intents = true` on all nodes of the volume.",
    ),
    # The link and the disk.
    "link": Reason(
        "the link to another replica was full", "If that lasts, the link limits the volume's speed."
    ),
    "slow": Reason(
        "they waited over 0.1 s for the link, a buffer, a long zeroing or their own data",
        "If that lasts, check the disks of all replicas, the link and the client's network.",
    ),
    "disk_full": Reason("a write found no free space", "Free some in the backing's filesystem."),
    "disk_error": Reason(
        "the disk returned an error, or a repaired sector had to be read back", "Check the disk."
    ),
    "damage": Reason(
        "a replica has damaged or differing blocks",
        "Heal them with `replctl verify VOL --heal`.",
    ),
    "digest": Reason(
        "a block differed from its stored checksum, or that checksum could not be read",
        "If that lasts, check the disks of the backing and of `state_dir`.",
    ),
    # The volume's state.
    "role": Reason(
        "this node was changing its role, or its replica was not in service",
        "That ends when the volume is served again.",
    ),
    "frozen": Reason(
        "the primary held requests back, as for a snapshot or after the loss of its peer",
        "If that lasts, `replctl status` says what it waits for.",
    ),
    "lease": Reason(
        "the primary waited for the renewal of its lease",
        "If that lasts, check the link and etcd.",
    ),
    "generation": Reason("a replica had just joined or left, or the primary had changed"),
    "member": Reason(
        "a replica that writes wait for was connecting or being resynced",
        "That ends when it is in sync.",
    ),
    "resync": Reason(
        "this replica was being resynced, and saved each block before it was overwritten",
        "That ends when it is in sync.",
    ),
    "resync_pace": Reason(
        "the primary slowed its clients down so that a resync could keep up",
        'That ends with the resync. With `resync_priority = "clients"` they do not wait, and the '
        "resync takes much longer.",
    ),
    "growth": Reason("the volume was being resized"),
    "snapshot": Reason("a snapshot was being taken or changed"),
    "undo": Reason(
        "each write must first save the old block for an undo version",
        "That lasts for as long as `replctl undo list` shows that version as whole.",
    ),
    "resting": Reason("they were the first after an idle time"),
    # The hand-over between the two paths.
    "control_frame": Reason(
        "they arrived behind another message of a peer, such as a ping or resync data"
    ),
    "closed": Reason("the connection of a client or a peer ended"),
    "recalled": Reason("they had to be ordered with other work, such as a resync or a checkpoint"),
}


def lines(lane: LaneStatus) -> Iterator[Line]:
    """Yield the lane's state, its recent share, and the main reason for the Python path."""
    share = lane["recent_share"]
    reason = lane["recent_reason"]
    if lane["state"] == "unavailable":
        yield "Lane", "unavailable: all requests take a slower path, which is as safe"
        yield from _explain("The fast path cannot run", lane["why_unavailable"], advises=True)
    elif lane["state"] != "on":
        yield "Lane", f"{lane['state']}: all requests take a slower path, which is as safe"
        yield "", "To use the fast path, remove lane = false from the volume's settings."
    elif share is None:
        yield "Lane", "on: the fast path has had no requests yet"
    elif not reason:
        yield "Lane", "on: all recent requests took the fast path"
    else:
        # Rounded down, so that 100 % never stands beside a reason.
        percent = math.floor(share * 1000) / 10
        is_usual = share >= USUAL_SHARE
        rating = "which is normal" if is_usual else "and the others a slower one that is as safe"
        yield "Lane", f"on: {percent:g} % of recent requests took the fast path, {rating}"
        yield from _explain("Most often, requests missed it", reason, advises=not is_usual)


def _explain(subject: str, code: str, *, advises: bool) -> Iterator[Line]:
    """Yield a reason in words. For one of a later release, yield only its code."""
    if code not in REASONS:
        yield "", f"{subject} for the reason {code}."
        return
    reason = REASONS[code]
    yield "", f"{subject} because {reason.cause} ({code}).".replace("`", "")
    if advises:
        yield "", reason.advice.replace("`", "")
