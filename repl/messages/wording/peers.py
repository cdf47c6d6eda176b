"""The peer's connection: the rules of the handshake, refusals, and slowness."""

from repl.messages.wording import AGAIN, PEER_STATUS, STATUS, Code
from repl.messages.wording.link import KINDS

_HALF_COPIED = "replctl promote {volume} --lose-data {volume} --accept-half-copied"
_ONE_SIZE = (
    "give the volume one size in both configurations; then, on the node whose size changes, "
    "copy what you need and overwrite its replica: replctl volume adopt {volume} --discard"
)

TEMPLATES = {
    # The handshake's rules. Their names are public.
    "protocol-version": "The peers speak the protocol versions {mine} and {theirs}. "
    "→ upgrade one node at a time, by one version",
    "cloned-node": "The peer shows this node's own id: one of the two is a clone of the other "
    "machine. → on the clone, copy what you need, then overwrite its replica: replctl volume adopt "
    "{volume} --discard",
    "size": "The replicas have different sizes: {sizes[0]} bytes on {node}, {sizes[1]} on {peer}. "
    "→ {advice:next}",
    "other-volume": "The volume called {volume} on {peer} is another volume. "
    "→ to keep both, rename one; or, on the node whose replica may be overwritten: replctl volume "
    "adopt {volume} --discard",
    "foreign-replica": "The replica on {node} does not belong to the cluster's volume {volume}. "
    "→ if the wrong disk is mounted there, mount the right one; or, if that replica may be "
    "overwritten, on {node}: replctl volume adopt {volume} --discard",
    "may-not-create": "No replica of {volume} holds data, and the volume is not being created. "
    "→ if a disk with its data is only not mounted, mount it and restart repld there; or, if the "
    "backing of one node has the data, on that node: replctl volume adopt {volume}",
    "both-fresh": "Neither replica is known to be the right one. "
    "→ on the node with the good replica: replctl volume adopt {volume}",
    "both-zero": "Both replicas are new and all zeroes.",
    "fresh-meets-inconsistent": "The only replica that holds data, on {node}, is inconsistent. "
    "→ bring a consistent replica back; if none is left, accept the loss of writes and damaged "
    "files, on {node}: "
    f"{_HALF_COPIED}",
    "one-fresh": "One replica is new; {node} has the data.",
    "copy-resumes": "One replica is new, and its copy from {node} continues where it stopped.",
    "no-common-contact": "The two nodes do not remember the same last contact: one of them was "
    "restored from a backup, a snapshot or a clone. → {advice:next}",
    "both-inconsistent": "Both replicas are inconsistent. → bring a consistent replica back; if "
    f"none is left, choose one, and accept the loss of writes and damaged files: {_HALF_COPIED}",
    "newer-answered-nothing": "The replica on {node} is inconsistent, and acknowledged no write by "
    "itself. It follows its peer.",
    "newer-is-inconsistent": "The replica on {node} has newer writes but is inconsistent. "
    "→ copy both backings first; then on {node}, to keep the newer one with its damage: "
    f"{_HALF_COPIED}; to go back to the older one and lose the newer writes: replctl volume adopt "
    "{volume} --discard",
    "inconsistent-equal": "The replica on {node} is inconsistent; the other one is consistent.",
    "forced-beside-a-primary": "{peer} was promoted as it was while {node} was primary, which "
    "continues without it.",
    "ancestor": "{node} missed writes; {peer} knows which blocks they changed.",
    "ancestor-without-base": "{node} missed writes at unknown offsets: every block is compared.",
    "unrelated": "The two replicas of the volume have no common history, as after the promotion of "
    "one whose disk had failed. → {advice:next}",
    "not-a-member": "Both replicas show the same history, but one of them was never in the "
    "in-sync set. → {advice:next}",
    "two-primaries": "Both nodes are primary, although their replicas show the same history. "
    "→ on the node whose clients can be stopped: replctl demote {volume}",
    "equal-unsettled": "Both replicas have the same writes, except for some that were in flight: "
    "those blocks are compared.",
    "equal": "Both replicas have the same writes.",
    "split-brain": "Both replicas acknowledged writes that the other lacks. "
    "→ replctl splitbrain show {volume}",
    "unanswered-fork": "{node} acknowledged no write by itself, and follows its peer.",
    # The advice of those rules.
    "overwrite-older": "→ {older}'s replica is the older one; copy what you need of it, then "
    "overwrite it, on {older}: replctl resync {volume} --full --from {newer}",
    "overwrite-either": "→ one replica is overwritten, so copy what you need of it; to keep "
    "{first}'s replica, on {second}: replctl resync {volume} --full --from {first}; to keep "
    "{second}'s, on {first}: replctl resync {volume} --full --from {second}",
    "upgrade-smaller": "→ upgrade {node}; its replica then grows by itself",
    "one-size": f"→ {_ONE_SIZE}",
    "grow-smaller": "→ on {node}, as primary: replctl volume grow {volume} {size_bytes}; or "
    f"{_ONE_SIZE}",
    # The peer's refusal, and the fix for each of its codes.
    "peer-refuses": "{peer} refuses the connection: {refusal}",
    "fix-DISK_FULL": "→ free some space for {volume}'s backing on {peer}; it comes back by itself",
    "fix-REPLICA_REPLACED": "→ if the former disk of {node} is only not mounted, mount it and "
    "restart repld; if it is gone for good, accept the loss of those writes on {peer}: replctl "
    "promote {volume} --lose-data {volume}",
    "fix-GROW_NO_ROOM": "→ see what the backing of {peer} needs, " + PEER_STATUS,
    "fix-GROW_NOT_BLANK": "→ save that data, or give {peer} another backing (see on {peer}: "
    "replctl status {volume}); to zero it for good, run on {peer}: replctl volume grow {volume} "
    "{size_bytes} --overwrite {peer} --confirm {volume}",
    "fix-VOLUME_BUSY": f"→ wait; to see the progress, {PEER_STATUS}",
    "fix-disconnected": "→ " + KINDS["LINK_DISABLED"].check,
    "fix-stopped": "→ " + KINDS["LINK_PEER_STOPPED"].check,
    "fix-DISK_STUCK": "→ look at the disks of {peer}; it comes back by itself when they work "
    f"again. To move the volume off it, see {PEER_STATUS}",
    "fix-LEFT_BEHIND": "→ look at the disks of {node}; it rejoins by itself when they have "
    "recovered",
    "fix-DISK_FAILED": "→ see what to do about the disk of {peer}, " + PEER_STATUS,
    "compare-configurations": "→ compare the configurations of {node} and {peer}",
    "peer-replaced": "{peer} came back with a new replica, and its former one may hold "
    "acknowledged writes that {node} lacks → if the former disk of {peer} is only not mounted, "
    "mount it and restart repld there; if it is gone for good, accept the loss of those writes: "
    "replctl promote {volume} --lose-data {volume}",
    # This node's refusal. A release that does not know its code shows only the sentence.
    "goodbye-replaced": "{peer} has a new replica, and its former one may hold acknowledged writes "
    "that {node} lacks",
    "goodbye-failed": "its replica failed: {error}",
    "goodbye-full": "its replica has no space left: {error}",
    "goodbye-slow": "it continues without {peer}, whose disk is slow",
    "goodbye-withdrawn": "it has stepped down because of its disk",
    # Commands that need the peer.
    "not-connected": "{peer} is not connected → " + STATUS,
    "handshaking": "the handshake with {peer} is in progress → " + AGAIN,
    "takes-no-notices": "{peer} speaks version {protocol} of the peer protocol "
    "→ upgrade {peer}, or use demote and promote",
    # What the peer has not done in time.
    "owes-write": "a write waits to be applied there",
    "owes-sync": "its disk has not finished a sync",
    "owes-generation": "it has not stored a change of the in-sync set",
    "owes-agreement": "it has not stored what it was asked to agree to",
    "owes-all": "it has sent nothing",
    # Events.
    "handshake": "handshake with {peer} ({rule}): {decision}",
    "both-kept": "{handshake} Both are kept.",
    "ended": "connection to {peer} ended: {reason}",
    "ended-early": "connection to {peer} ended ({phase}): {reason}",
    "PEER_SLOW": "{peer} is slow: {what} for {for_s:g} s; it is dropped after {limit_s:g} s",
    "PEER_PROMPT": "{peer} answers in time again",
    "PEER_IN_SYNC": "{peer} has every write",
    "PEER_RENAMED": "{peer} has the replica that was known under the name {former}",
}


CODES = {
    "PEER_NOT_IN_SYNC": Code(
        error="The command needs a peer that is connected and in sync.",
        blocker="The peer is not connected, or a resync has not finished.",
        remedy="`replctl status VOL` gives the cause. Remove it, and run `replctl wait VOL --for "
        "in-sync`.",
    ),
    "PEER_TOO_OLD": Code(
        error="The peer runs a release that lacks what the command needs.",
        remedy="Upgrade the peer. `replctl version` shows each node's release.",
    ),
    "PEER_DISCONNECTED": Code(
        event=("warning", "The connection to a peer has ended."),
        remedy="The nodes keep trying to connect. If they fail, `replctl status VOL` gives the "
        "cause.",
    ),
    "PEER_REFUSED": Code(
        event=("error", "The handshake with a peer ended in a refusal."),
        remedy="`replctl status VOL`, on both nodes, gives the reason and the next step.",
    ),
    "PEER_UNREACHABLE": Code(
        event=("info", "Connecting to a peer fails. Emitted once for each reason."),
        remedy="Check that repld runs on the peer, that its address is right, and that no "
        "firewall blocks the port.",
    ),
    "PEER_SLOW": Code(
        event=("warning", "A peer is slow to reply, and is disconnected if that continues."),
        remedy="Check the peer's disk and load, and the network. If such delays are normal there, "
        "raise `peer_timeout_s`.",
    ),
    "PEER_BROKE_PROTOCOL": Code(
        event=("warning", "A peer violated the protocol and was disconnected."),
        remedy="The nodes reconnect. If it recurs, check the network and the memory for "
        "corruption, and report it with the archive of `replctl report`.",
    ),
    "PEER_DISABLED": Code(
        event=("warning", "An operator disconnected the volume from its peer."),
        remedy="Run `replctl connect VOL` on this node to restore redundancy.",
    ),
    "PEER_RENAMED": Code(
        event=("info", "The peer has a new name, and still has the same replica.")
    ),
    "PEER_CONNECTED": Code(
        event=(
            "info",
            "A peer is connected; the text gives the handshake's decision. `incoming_from` is the "
            "connection's source address, and empty if this node has dialled.",
        )
    ),
    "PEER_PROMPT": Code(event=("info", "A peer that was slow replies in time again.")),
    "PEER_IN_SYNC": Code(event=("info", "A peer's replica holds every write.")),
    "PEER_ENABLED": Code(
        event=("info", "An operator allowed the volume to connect to its peer again.")
    ),
}
