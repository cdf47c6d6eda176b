"""Remedies: roles, peers, resyncs, split-brains and forwarding."""

from repl.api.remedies import NOTHING

_WAIT = "`replctl wait VOL --for in-sync`"
_LAST_RESORT = (
    "If the other replica is lost for good, give up the writes that only it has with "
    "`replctl promote VOL --lose-data VOL`."
)

PROBLEMS = {
    "EXPORT_DIFFERS": 'The peer lacks `export = "any"`, or has another volume under this name.',
}

REMEDIES = {
    # Roles.
    "PROMOTE_NO_EVIDENCE": "Let the nodes connect. If the peer is down, and acknowledged no write "
    "after contact was lost, run `replctl promote VOL --peer-dead NODE`. That gives up any such "
    "write.",
    "PROMOTE_OUTDATED": f"Bring the peer back, and use its replica. {_LAST_RESORT}",
    "PROMOTE_INCONSISTENT": f"Let the resync finish: {_WAIT}. {_LAST_RESORT} That also needs "
    "`--accept-half-copied`, and a check of the filesystem.",
    "PROMOTE_CACHE_LOST": f"Bring the peer back, so that the nodes can compare. {_LAST_RESORT}",
    "PROMOTE_FRESH": "Let the nodes connect, and wait for any resync. If no other node has the "
    "data, run the command that the message gives.",
    "PROMOTE_PEER_REFUSED": "The message gives the peer's reason. If the peer is primary, run "
    "`replctl switch VOL`.",
    "PROMOTE_HANDSHAKE": "Run the command again in a moment.",
    "PROMOTE_SETTLING": f"Let the resync finish, with {_WAIT}, and promote again.",
    "PROMOTE_RELEASED": "Let the nodes connect, or promote the peer. Do not force this node: the "
    "peer may be promoted at any time.",
    "PEER_IS_CONNECTED": "Leave out `--peer-dead`. If the peer is primary, run "
    "`replctl switch VOL`.",
    "DEMOTE_CLIENTS": "Unmount or detach the volume, and stop its other clients. With "
    "`--drop-clients` they lose what they have not synced. A local mount or device is synced "
    "first, if the volume takes writes.",
    "NOT_PRIMARY": "Run the command on the primary, or move the volume with `replctl switch VOL`. "
    "If no node is primary, run `replctl promote VOL`.",
    "CONTINUE_NOT_NEEDED": "If requests wait for another reason, `replctl status VOL` gives it.",
    "FROZEN": "Bring back the peer or the arbiter. `replctl status VOL` says how to continue "
    "without them.",
    "STEPPED_DOWN": "Find the primary with `replctl status VOL`, and connect the clients there.",
    "MARKED_OUTDATED": "Let the nodes connect. This replica is then resynced.",
    "NODE_WAS_ABSENT": "The node recovers by itself. Find out what paused it: swapping, a "
    "snapshot or migration of the machine, or a suspend.",
    "ALONE_PERMITTED": "Bring the peer back. Until it is in sync, only this node has the new "
    "writes.",
    "ROLE_PRIMARY": NOTHING,
    "ROLE_SECONDARY": NOTHING,
    "PROMOTED": NOTHING,
    "RESUMED": NOTHING,
    "SET_CHANGED": NOTHING,
    "THAWED": NOTHING,
    # Peers.
    "PEER_NOT_IN_SYNC": f"`replctl status VOL` gives the cause. Remove it, and run {_WAIT}.",
    "PEER_TOO_OLD": "Upgrade the peer. `replctl version` shows each node's release.",
    "PEER_DISCONNECTED": "The nodes keep trying to connect. If they fail, `replctl status VOL` "
    "gives the cause.",
    "PEER_REFUSED": "`replctl status VOL`, on both nodes, gives the reason and the next step.",
    "PEER_UNREACHABLE": "Check that repld runs on the peer, that its address is right, and that "
    "no firewall blocks the port.",
    "PEER_SLOW": "Check the peer's disk and load, and the network. If such delays are normal "
    "there, raise `peer_timeout_s`.",
    "PEER_BROKE_PROTOCOL": "The nodes reconnect. If it recurs, check the network and the memory "
    "for corruption, and report it with the archive of `replctl report`.",
    "PEER_DISABLED": "Run `replctl connect VOL` on this node to restore redundancy.",
    "PEER_CONNECTED": NOTHING,
    "PEER_PROMPT": NOTHING,
    "PEER_IN_SYNC": NOTHING,
    "PEER_ENABLED": NOTHING,
    # Resyncs.
    "RESYNC_PRIMARY": "Run the command on the secondary. If this is the replica to overwrite, "
    "demote it first.",
    "RESYNC_SOURCE": "Connect the named node, and let any resync to it finish.",
    "RESYNC_NEWER": "Resync in the other direction: run the command on the peer, with this node "
    "as `--from`.",
    "RESYNC_STARTED": f"Keep the source running until the resync ends: {_WAIT}.",
    "RESYNC_INTERRUPTED": "The resync continues when the nodes connect again.",
    "RESYNC_STALLED": "`replctl status VOL` says what it waits for. Check that disk or link.",
    "RESYNC_PAUSED": "Run `replctl resync VOL resume` on the node that paused it.",
    "FULL_COMPARISON_ORDERED": f"This replica cannot take over until the resync ends: {_WAIT}.",
    "RESYNC_FINISHED": NOTHING,
    "RESYNC_MOVING": NOTHING,
    "RESYNC_RESUMED": NOTHING,
    "RESYNC_LIMITED": NOTHING,
    # Split-brains.
    **dict.fromkeys(
        ("SPLIT_BRAIN", "SPLIT_BRAIN_FOUND"),
        "Compare both sides with `replctl splitbrain show VOL`. Demote the node whose changes "
        "you give up, and run `replctl splitbrain resolve VOL --keep NODE`.",
    ),
    "NOT_SPLIT": "If the nodes do not replicate, `replctl status VOL` gives the cause.",
    "RESOLVE_PRIMARY": "Unmount and demote the volume on the losing node, and run the command "
    "again.",
    "RESOLVE_DECIDED": "`replctl splitbrain show VOL` shows the stored choice. Let the nodes "
    "connect, so that they carry it out.",
    "RESOLVE_RACED": "Agree on one choice with the other operator, and check "
    "`replctl splitbrain show VOL`.",
    "RESOLVE_INTERRUPTED": "Let the nodes connect. If `replctl splitbrain show VOL` then shows no "
    "choice, run the command again.",
    "RESOLVE_PEER_REFUSED": "Remove the cause that the message gives. If the peer cannot take "
    "part, copy the losing node's backing, and run `replctl volume adopt VOL --discard` there. "
    "That overwrites its replica, and keeps no undo version.",
    **dict.fromkeys(("RESOLVE_ORDERED", "COPY_KEPT"), f"Wait for the resync: {_WAIT}."),
    "COPY_GIVEN_UP": f"Wait for the resync: {_WAIT}. If you need the discarded changes, see "
    "`replctl undo list VOL`.",
    "SPLIT_BRAIN_RESOLVED": NOTHING,
    "FORK_DISCARDED": "Nothing needs to be done: no acknowledged write was lost.",
    # Forwarding.
    "EXPORT_DIFFERS": 'Give the volume `export = "any"` on both nodes, and check that its name '
    "means the same volume on both.",
    "FORWARDING_WAITS": "`replctl status VOL` says why no primary is reached. If there is none, "
    "promote a node.",
    "FORWARDING_REFUSED": 'Upgrade the peer, or give the volume `export = "any"` there. Until '
    "then, connect the clients to the primary.",
    "CLIENTS_CLOSED": "Read the reason before you reconnect a client. If writes were lost, restart "
    "it and check its filesystem, because its cache may be newer than the volume.",
    "FORWARDING_STARTED": NOTHING,
}
