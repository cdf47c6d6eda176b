"""Resyncs: their events, stalls and limits, a full resync, and adoption."""

from repl.messages.steps import Step
from repl.messages.wording import AGAIN, LOSE_DATA, STATUS, WAIT_IN_SYNC, Code, StepsOf, Template

_RESYNC_FROM_PEER = "replctl resync {volume} --full --from {peer}"
_OVERWRITE_PEER = (
    Step("copy what you need of {peer}'s replica", node="{peer}"),
    Step(
        "to overwrite it",
        "replctl resync {volume} --full --from {node}",
        node="{peer}",
        loses="what only {peer} has",
    ),
)

TEMPLATES: dict[str, Template | str] = {
    # Events.
    "RESYNC_STARTED": "resync from {source} to {target}: up to {bytes:size} to copy",
    "RESYNC_FINISHED": "the resync between {node} and {peer} is complete: {done_bytes:size} in "
    "{took_s:g} s",
    "RESYNC_INTERRUPTED": "the resync between {node} and {peer} was interrupted with "
    "{remaining_bytes:size} left; it resumes when they are connected again",
    "RESYNC_STALLED": "the resync between {node} and {peer} is stalled: {why}",
    "RESYNC_MOVING": "the resync between {node} and {peer} makes progress again",
    "FULL_COMPARISON_ORDERED": "a full resync compares the replica on {node} with {peer}'s; blocks "
    "that differ are overwritten",
    "CACHE_LOST": "{node} lost power, or its boot id is unknown: unsynced writes may be gone from "
    "its replica",
    # Why a resync is stalled.
    "paused-by": "paused by {by:operator} on {where}",
    "stalled": "{cause} for {for_s:.0f} s",
    "source-silent": "{peer}, the source, has sent no resync data",
    "awaits-peer-sync": "waiting for {peer}'s disk: a sync there has not ended",
    "awaits-peer-apply": "waiting for {peer} to apply what was sent",
    "awaits-read": "waiting for this node's disk: a read has not ended",
    "awaits-heal": "waiting for {peer} to supply a damaged block, or to record it as lost. If that "
    "lasts, it cannot write to its state_dir; run replctl status {volume} on {peer}",
    "awaits-writes": "waiting for writes to the same blocks to end",
    "awaits-sync": "waiting for this node's disk: a sync has not ended",
    "awaits-promotion": "{peer} is no longer a peer, but may still be primary, so the resync has "
    "waited for an operator to promote this node",
    "awaits-acceptance": "the replica on {node} is known to lack writes, which an operator has to "
    "accept",
    "awaits-room": "waiting for free space on this node's disk: a write has not ended",
    "awaits-rejoin": "{peer} was lost right after it joined, and waits before it joins again",
    "awaits-change": "waiting for another change to end: {change}",
    "awaits-swap": "the copy is complete, and the move of {volume} has waited for its next step",
    "rate-limited": "held back by the rate limit of {limit:rate}; nothing moved",
    "stall-unknown": "nothing moved, and this node does not know why,",
    # An operator's pause and limit.
    "RESYNC_PAUSED": "{by:operator} paused the resyncs of {volume}",
    "RESYNC_RESUMED": "{by:operator} resumed the resyncs of {volume}",
    "limit-set": "{by:operator} set the rate limit of the resyncs of {volume}: {limit:rate}",
    "limit-lifted": "{by:operator} set the rate limit of the resyncs of {volume}: no limit",
    "throttle-unchanged": "nothing changes: that was already requested",
    "peer-pauses": "{peer} still pauses them",
    "peer-limits": "{peer} limits them to {limit:rate}",
    # Refusals of a full resync.
    "new-anyway": f"this replica is new: it gets a full resync anyway → {WAIT_IN_SYNC}",
    "target-would-resume": Template(
        "{node} was primary when it stopped, and waits to resume",
        "copy what you need of this replica",
        Step("to overwrite it", "replctl demote {volume}"),
        Step("then", _RESYNC_FROM_PEER, loses="what only this replica has"),
    ),
    "target-is-primary": Template(
        "{node} is primary: its replica is the one in use",
        "a verify shows what differs",
        Step(
            "to overwrite the replica on {peer} from this one",
            "replctl resync {volume} --full --from {node}",
            node="{peer}",
            loses="what only {peer} has",
        ),
        Step("or, to overwrite this one, first", "replctl demote {volume}"),
    ),
    "source-away": "{peer} is not connected: its replica may not be up to date "
    "→ replctl wait {volume} --for connected",
    "source-unfit": "the replica on {peer} is {state}: nothing can be compared with it",
    "source-is-target": "{peer} is being resynced from this replica → " + WAIT_IN_SYNC,
    "source-older": Template("this replica holds writes that {peer}'s lacks", *_OVERWRITE_PEER),
    "source-lost-cache": Template(
        "{peer} lost power, or was restored as it was while in use: this replica may hold writes "
        "that it lacks",
        *_OVERWRITE_PEER,
        Step("or, to keep that replica, first", LOSE_DATA, node="{peer}", loses="those writes"),
    ),
    "unrecognized": f"the replicas reconnected and did not recognize each other → {AGAIN}",
    "handover-failed": Template(
        "{cause}",
        WAIT_IN_SYNC,
        Step("then, to overwrite this replica", _RESYNC_FROM_PEER, loses="what only it has"),
    ),
    "handover-timed-out": "{peer} has not shown in time that it has everything",
    "handover-cut": "the connection to {peer} ended before the replicas were equal",
    "handover-to-leaver": "{peer} is being stopped",
    "handover-in-recovery": "a crash-recovery resync of this replica is still running",
    "handover-unstored": "{peer} was lost before it had stored that it continues degraded",
    # `replctl volume adopt`.
    "adopted": "this replica is adopted as the data source",
    "has-history": f"this replica belongs to the volume already → {STATUS}",
    "peer-holds-data": "{peer} holds the volume's data and this replica is new or inconsistent "
    f"→ {WAIT_IN_SYNC}",
    "partly-copied": Template(
        "a peer holds the volume's data and this replica is new or inconsistent",
        WAIT_IN_SYNC,
        StepsOf("resort", "if no other replica is left", loses="what this one lacks"),
    ),
    "in-use": "a primary's replica is the one in use → replctl demote {volume}",
    "last-replica": "it may be the only complete one: no connected peer has all of its data "
    f"→ connect the peer and wait:  {WAIT_IN_SYNC}",
}


CODES = {
    "RESYNC_PRIMARY": Code(
        error="A primary's replica cannot be the target of a full resync.",
        remedy="Run the command on the secondary. If this is the replica to overwrite, demote it "
        "first.",
    ),
    "RESYNC_SOURCE": Code(
        error="The named node's replica cannot be the source of a full resync now.",
        remedy="Connect the named node, and let any resync to it finish.",
    ),
    "ADOPT_LAST_COPY": Code(
        error="The replica to be discarded may be the only one with all the data.",
        remedy=TEMPLATES["last-replica"],
    ),
    "RESYNC_NEWER": Code(
        error="This replica holds writes that the named node's replica lacks.",
        remedy=TEMPLATES["source-older"],
    ),
    "RESYNC_STARTED": Code(
        event=("info", "A resync has started; the text gives the bytes that it covers."),
        remedy="Keep the source running until the resync ends: `replctl wait VOL --for in-sync`.",
    ),
    "RESYNC_INTERRUPTED": Code(
        event=("warning", "A resync ended early; the text gives the bytes that remain."),
        remedy="The resync continues when the nodes connect again.",
    ),
    "RESYNC_STALLED": Code(
        event=("warning", "A resync makes no progress."),
        remedy="`replctl status VOL` says what it waits for. Check that disk or link.",
    ),
    "RESYNC_PAUSED": Code(
        event=("warning", "An operator paused the volume's resyncs."),
        remedy="Run `replctl resync VOL resume` on the node that paused it.",
    ),
    "FULL_COMPARISON_ORDERED": Code(
        event=("warning", "An operator started a full resync of this replica."),
        remedy="This replica cannot take over until the resync ends: `replctl wait VOL --for "
        "in-sync`.",
    ),
    "RESYNC_FINISHED": Code(
        event=("info", "A resync has finished; the text gives its size and duration.")
    ),
    "RESYNC_MOVING": Code(event=("info", "A stalled resync makes progress again.")),
    "RESYNC_RESUMED": Code(event=("info", "An operator resumed the volume's resyncs.")),
    "RESYNC_LIMITED": Code(event=("info", "An operator set or lifted the resync rate limit.")),
}
