"""The peer's connection: the rules of the handshake, refusals, and slowness."""

from repl.messages.steps import Step
from repl.messages.wording import (
    AGAIN,
    DISCARD,
    HALF_COPIED_LOSS,
    LOSE_DATA,
    STATUS,
    Code,
    StepsOf,
    Template,
    peer_status,
)

_HALF_COPIED = "replctl promote {volume} --lose-data {volume} --accept-half-copied"
_BRING_CONSISTENT = Step("bring a consistent replica back", where="a consistent replica")
_COPY_BOTH = Step("copy both backings first", where="both backings")
_KEEP_SERVING = Step(
    "then, to keep the data that {primary} serves",
    DISCARD,
    node="{node}",
    loses="the writes that only {node} has",
)
_STOP_SERVING = "or, to keep the data of {node} with its damage, stop the clients"
_SERVE_NEWER = (
    Step(
        "then",
        _HALF_COPIED,
        node="{node}",
        loses="the writes that only {primary} has, and files may be damaged",
    ),
    Step("then follow", STATUS, node="{node}"),
)
_OVERWRITE_RESIZED = Step(
    "then copy what you need, and overwrite a replica",
    DISCARD,
    where="the node whose size changes",
    loses="what only that replica has",
)

TEMPLATES: dict[str, Template | str] = {
    # The handshake's rules. Their names are public.
    "protocol-version": "The peers speak the protocol versions {mine} and {theirs}. "
    "→ upgrade one node at a time, by one version",
    "cloned-node": Template(
        "The peer shows this node's own id: one of the two is a clone of the other machine.",
        Step("copy what you need from the clone", where="the clone"),
        Step(
            "then overwrite its replica",
            DISCARD,
            where="the clone",
            loses="what only that replica has",
        ),
    ),
    "size": Template(
        "The replicas have different sizes: {sizes[0]} bytes on {node}, {sizes[1]} on {peer}.",
        StepsOf("advice"),
    ),
    "other-volume": Template(
        "The volume called {volume} on {peer} is another volume.",
        Step("if one of them was deleted, see what still uses it", "replctl list"),
        "to keep both, rename one",
        Step(
            "or overwrite one",
            DISCARD,
            where="the node whose replica may go",
            loses="that replica's data",
        ),
    ),
    "renamed-on-one": Template(
        "The volume called {volume} on {node} has another name on {blank}, where {volume} is a "
        "new, blank volume.",
        Step(
            "if it is to have that other name, rename it in the files of {node} too, and reload. "
            "Then add the new {volume} there",
            node="{node}",
        ),
        Step(
            "otherwise remove the blank {volume} from the files of {blank}, and reload. "
            "Then rename the other volume to {volume} there",
            node="{blank}",
        ),
    ),
    "foreign-replica": Template(
        "The replica on {node} does not belong to the cluster's volume {volume}.",
        Step("if the wrong disk is mounted on {node}, mount the right one", node="{node}"),
        Step("or, if that replica may be overwritten", DISCARD, node="{node}", loses="its data"),
    ),
    "may-not-create": Template(
        "No replica of {volume} holds data, and the volume is not being created.",
        Step(
            "if a disk with its data is only not mounted, mount it and restart repld on that node",
            where="that node",
        ),
        Step(
            "or, if the backing of one node has the data",
            "replctl volume adopt {volume}",
            where="that node",
        ),
    ),
    "both-fresh": Template(
        "Neither replica is known to be the right one.",
        Step(command="replctl volume adopt {volume}", where="the node with the good replica"),
    ),
    "both-zero": "Both replicas are new and all zeroes.",
    "both-seeded": "Both replicas are new copies of the same snapshot.",
    "fresh-meets-inconsistent": Template(
        "The only replica that holds data, on {node}, is inconsistent.",
        _BRING_CONSISTENT,
        Step("if none is left", _HALF_COPIED, node="{node}", loses=HALF_COPIED_LOSS),
    ),
    "one-fresh": "One replica is new; {node} has the data.",
    "copy-resumes": "One replica is new, and its copy from {node} continues where it stopped.",
    "no-common-contact": Template(
        "The two nodes do not remember the same last contact: one of them was restored from a "
        "backup, a snapshot or a clone.",
        StepsOf("advice"),
    ),
    "both-inconsistent": Template(
        "Both replicas are inconsistent.",
        _BRING_CONSISTENT,
        Step(
            "if none is left",
            _HALF_COPIED,
            where="the node that you choose",
            loses=HALF_COPIED_LOSS,
        ),
    ),
    "newer-answered-nothing": "The replica on {node} is inconsistent, and acknowledged no write by "
    "itself. It follows its peer.",
    "newer-is-inconsistent": Template(
        "The replica on {node} has newer writes but is inconsistent.", StepsOf("advice")
    ),
    "inconsistent-equal": "The replica on {node} is inconsistent; the other one is consistent.",
    "forced-beside-a-primary": "{peer} was promoted as it was while {node} was primary, which "
    "continues without it.",
    "ancestor": "{node} missed writes; {peer} knows which blocks they changed.",
    "ancestor-without-base": "{node} missed writes at unknown offsets: every block is compared.",
    "unrelated": Template(
        "The two replicas of the volume have no common history, as after the promotion of one "
        "whose disk had failed.",
        StepsOf("advice"),
    ),
    "not-a-member": Template(
        "Both replicas show the same history, but one of them was never in the in-sync set.",
        StepsOf("advice"),
    ),
    "two-primaries": Template(
        "Both nodes are primary, although their replicas show the same history.",
        Step(command="replctl demote {volume}", where="the node whose clients can be stopped"),
    ),
    "equal-unsettled": "Both replicas have the same writes, except for some that were in flight: "
    "those blocks are compared.",
    "equal": "Both replicas have the same writes.",
    "split-brain": "Both replicas acknowledged writes that the other lacks. "
    "→ replctl splitbrain show {volume}",
    "unanswered-fork": "{node} acknowledged no write by itself, and follows its peer.",
    # The advice of those rules.
    "newer-or-older": Template(
        "",
        _COPY_BOTH,
        Step(
            "then, to keep the newer one with its damage",
            _HALF_COPIED,
            node="{node}",
            loses=HALF_COPIED_LOSS,
        ),
        Step("or, to go back to the older one", DISCARD, node="{node}", loses="the newer writes"),
    ),
    "serving-or-newer": Template(
        "",
        _COPY_BOTH,
        _KEEP_SERVING,
        Step(_STOP_SERVING, "replctl demote {volume}", node="{primary}"),
        *_SERVE_NEWER,
    ),
    # Without the pause, the primary's secondary would take over from it.
    "serving-pair-or-newer": Template(
        "",
        _COPY_BOTH,
        _KEEP_SERVING,
        Step(_STOP_SERVING, "replctl failover pause {volume}", node="{primary}"),
        Step("then", "replctl demote {volume}", node="{primary}"),
        *_SERVE_NEWER,
    ),
    "overwrite-older": Template(
        "",
        Step("{older}'s replica is the older one, so copy what you need of it", node="{older}"),
        Step(
            "then overwrite it",
            "replctl resync {volume} --full --from {newer}",
            node="{older}",
            loses="what only that replica has",
        ),
    ),
    "overwrite-inconsistent": Template(
        "",
        Step("{node}'s replica is inconsistent, so copy what you need of it", node="{node}"),
        Step(
            "then overwrite it",
            "replctl resync {volume} --full --from {source}",
            node="{node}",
            loses="what only that replica has",
        ),
    ),
    "overwrite-either": Template(
        "",
        Step("one replica is overwritten, so copy what you need of it", where="one replica"),
        Step("if its node is primary", "replctl demote {volume}", where="that node"),
        Step(
            "to keep {first}'s replica",
            "replctl resync {volume} --full --from {first}",
            node="{second}",
            loses="what only {second} has",
        ),
        Step(
            "to keep {second}'s",
            "replctl resync {volume} --full --from {second}",
            node="{first}",
            loses="what only {first} has",
        ),
    ),
    "upgrade-smaller": Template(
        "", Step("upgrade {node}, whose replica then grows by itself", node="{node}")
    ),
    "one-size": Template(
        "",
        Step("give the volume one size in both configurations", where="both configurations"),
        _OVERWRITE_RESIZED,
    ),
    "grow-smaller": Template(
        "",
        Step("as primary", "replctl volume grow {volume} {size_bytes}", node="{node}"),
        Step("or give the volume one size in both configurations", where="both configurations"),
        _OVERWRITE_RESIZED,
    ),
    # The peer's refusal, and the fix for each of its codes.
    "peer-refuses": "{peer} refuses the connection: {refusal}",
    "fix-DISK_FULL": Template(
        "",
        Step(
            "free some space for {volume}'s backing on {peer}; it comes back by itself",
            node="{peer}",
        ),
    ),
    "fix-REPLICA_REPLACED": Template(
        "",
        Step(
            "if the former disk of {node} is only not mounted, mount it and restart repld",
            node="{node}",
        ),
        Step("if it is gone for good", LOSE_DATA, node="{peer}", loses="those writes"),
    ),
    "fix-GROW_NO_ROOM": Template("", peer_status("see what the backing of {peer} needs")),
    "fix-GROW_NOT_BLANK": Template(
        "",
        peer_status("save that data, or give {peer} another backing; see"),
        Step(
            "to zero it for good",
            "replctl volume grow {volume} {size_bytes} --overwrite {peer} --confirm {volume}",
            node="{peer}",
            loses="that data",
        ),
    ),
    "fix-VOLUME_BUSY": Template("", peer_status("wait; to see the progress")),
    "fix-disconnected": Template("", Step(command="replctl connect {volume}", node="{peer}")),
    "fix-stopped": Template("", peer_status("see how to start it")),
    "fix-DISK_STUCK": Template(
        "",
        Step(
            "look at the disks of {peer}; it comes back by itself when they work again",
            node="{peer}",
        ),
        peer_status("to move the volume off it, see"),
    ),
    "fix-LEFT_BEHIND": Template(
        "",
        Step(
            "look at the disks of {node}; it rejoins by itself when they have recovered",
            node="{node}",
        ),
    ),
    "fix-STATE_UNWRITABLE": Template(
        "",
        Step(
            "free some space in the state_dir of {peer}, or repair it; it comes back by itself",
            node="{peer}",
        ),
    ),
    "list-unstored": "{node} takes no data from {peer}, because it cannot note a change of `start` "
    "in {error} → free some space there, or repair it; the nodes reconnect by themselves",
    "fix-DISK_FAILED": Template("", peer_status("see what to do about the disk of {peer}")),
    "compare-configurations": "→ compare the configurations of {node} and {peer}",
    "peer-replaced": Template(
        "{peer} came back with a new replica, and its former one may hold acknowledged writes "
        "that {node} lacks",
        Step(
            "if the former disk of {peer} is only not mounted, mount it and restart repld there",
            node="{peer}",
        ),
        Step("if it is gone for good", LOSE_DATA, loses="those writes"),
    ),
    # This node's refusal. A release that does not know its code shows only the sentence.
    "goodbye-replaced": "{peer} has a new replica, and its former one may hold acknowledged writes "
    "that {node} lacks",
    "goodbye-failed": "its replica failed: {error}",
    "goodbye-full": "its replica has no space left: {error}",
    "goodbye-slow": "it continues without {peer}, whose disk is slow",
    "goodbye-unstored": "it cannot note a change of `start` in {error}",
    "goodbye-withdrawn": "it has stepped down because of its disk",
    # Commands that need the peer.
    "not-connected": "{peer} is not connected → " + STATUS,
    "handshaking": "the handshake with {peer} is in progress → " + AGAIN,
    "takes-no-notices": Template(
        "{peer} speaks version {protocol} of the peer protocol",
        Step("upgrade {peer}, or use demote and promote", node="{peer}"),
    ),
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
