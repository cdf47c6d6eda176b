"""Promotion, demotion, and the permits to continue degraded."""

from repl.messages.steps import Step
from repl.messages.wording import (
    AGAIN,
    DISCARD,
    HALF_COPIED_LOSS,
    LOSE_DATA,
    STATUS,
    WAIT_IN_SYNC,
    Code,
    StepsOf,
    Template,
)

_KEEP_FAILED = Step(
    "serve one as it is", f"{LOSE_DATA} --accept-half-copied", node="{kept}", loses=HALF_COPIED_LOSS
)

_WAIT = "replctl wait {volume} --for promotable"
_PEER_DEAD = "replctl promote {volume} --peer-dead {peer}"
_DEMOTE_PEER = Step(command="replctl demote {volume}", node="{peer}")
_START_PEER = (
    Step("start the peer", where="the peer"),
    Step("then", _WAIT),
    StepsOf("resort", "or serve without it", loses="the writes that only the peer has"),
)
_CONNECT_CONSISTENT = (
    Step(
        "connect the node with the consistent replica", where="the node with the consistent replica"
    ),
    Step("then", _WAIT),
    StepsOf("resort", "if none is left", loses=HALF_COPIED_LOSS),
)


def _overwrite(words: str, node: str) -> Step:
    command = "replctl resync {volume} --full --from {kept}"
    return Step(words, command, node, loses="what only that replica has")


TEMPLATES: dict[str, Template | str] = {
    # Ways to force a promotion.
    "peer-dead": Template(
        "",
        Step(
            "if {peer} is stopped and acknowledged nothing after contact was lost",
            _PEER_DEAD,
            loses="any later write",
        ),
    ),
    "peer-dead-after-release": Template(
        "",
        Step(
            "if {peer} is stopped and acknowledged nothing after contact was lost, and "
            "will not be promoted before the two have met again",
            _PEER_DEAD,
            loses="any later write",
        ),
    ),
    "adopt": "→ replctl volume adopt {volume}",
    "adopt-anew": Template(
        "",
        Step(command=DISCARD, loses="what this replica holds"),
        Step("then", "replctl volume adopt {volume}"),
    ),
    "keep-failed": Template(
        "", _KEEP_FAILED, _overwrite("then overwrite the other replica", "{other}")
    ),
    "keep-failed-of-three": Template(
        "",
        _KEEP_FAILED,
        _overwrite("then overwrite the others", "{other}"),
        _overwrite("and", "{third}"),
    ),
    "both-failed": Template(
        "Both replicas are inconsistent, because their disks have failed.",
        Step("bring a consistent replica back", where="a consistent replica"),
        StepsOf("resort", "if none is left", loses=HALF_COPIED_LOSS),
    ),
    "lose-data": Template(
        "", Step(command=LOSE_DATA, loses="the writes that only another replica has")
    ),
    "lose-data-half-copied": Template(
        "",
        Step(
            command="replctl promote {volume} --lose-data {volume} --accept-half-copied",
            loses=HALF_COPIED_LOSS,
        ),
    ),
    # Refusals of a promotion.
    "changing": f"another change of this volume is in progress → {AGAIN}",
    "abandoned-writes": "the local disk still works on writes that were abandoned when this node "
    f"was demoted → {AGAIN}",
    "fresh": Template(
        "the volume is new on this node and holds no data yet",
        Step("wait for the peer", WAIT_IN_SYNC),
        StepsOf(
            "resort",
            "or, if no other node has the data, promote this replica",
            loses="the data of any other",
        ),
    ),
    "half-copied": Template(
        "the replica is inconsistent: files on it may be damaged",
        Step("connect a node with a consistent replica", where="a node with a consistent replica"),
        StepsOf("resort", "if none is left", loses="those files"),
    ),
    "inconsistent": Template(
        "this replica is inconsistent: a resync did not finish, or its disk failed or changed",
        *_CONNECT_CONSISTENT,
    ),
    "inconsistent-until-resynced": "this replica is inconsistent until the resync from {peer} has "
    f"finished → {_WAIT}",
    "outdated": Template(
        "this replica is outdated: its peer has continued without it, it lost a split-brain, or "
        "its disks were restored to an earlier time",
        *_START_PEER,
    ),
    "cache-lost": Template(
        "this node lost power: writes that its peer still has may be missing here", *_START_PEER
    ),
    "being-resynced": "this replica is being resynced from {peer}'s → " + _WAIT,
    "peer-recovering": "{peer} is in a crash-recovery resync → " + _WAIT,
    "handshake-first": "the handshake with {peer} is in progress → " + _WAIT,
    "peer-has-other-data": Template(
        "{peer} has data under this name, too, and may be serving it: {decision}",
        StepsOf("decision"),
        Step("or, to continue without {peer}", "replctl disconnect {volume}"),
    ),
    "peer-is-primary": Template("{peer} is primary", _DEMOTE_PEER),
    "peer-serves": Template(
        "{peer} is connected and primary, and its replica is up to date: there would be two "
        "primaries, and the replicas would diverge",
        _DEMOTE_PEER,
        Step("to have two primaries anyway, first", "replctl disconnect {volume}"),
    ),
    "no-such-peer": "the volume has no peer {peer} → name one of: {known:, }",
    "peer-not-dead": "{peer} is connected: it is not dead → replctl promote {volume}",
    "lease-runs": "if {peer} is not dead, it may still serve reads under its lease → " + AGAIN,
    "member-removed": Template(
        "{removed:, } had every write when this node was last in contact with it, is no peer of "
        "{volume} in the configuration any more, and may be primary or hold newer writes",
        "put {removed:, } back into the configuration",
        StepsOf("peer_dead", "or"),
    ),
    "released": Template(
        "this node gave its right to be promoted to {peer} when it was stopped",
        Step("start {peer}, or promote there", node="{peer}"),
        StepsOf("peer_dead"),
    ),
    "just-started": "this node has just started, or was paused, and {peer} may still report a "
    f"newer generation → {AGAIN}",
    "releaser-alive": Template(
        "{peer} runs, refuses the connection ({refusal}), and may have accepted writes since it "
        "released the volume",
        Step("let {peer} connect", node="{peer}"),
        StepsOf("peer_dead", "or"),
    ),
    "no-evidence": Template(
        "{peer} is not connected and may be primary, or may hold newer writes",
        Step("connect {peer}", node="{peer}"),
        StepsOf("peer_dead", "or"),
    ),
    "not-agreed": Template("{objection}", StepsOf("advice")),
    "promote": "→ replctl promote {volume}",
    "lost-the-race": "{peer} asked at the same time and has the lower node id",
    "broke-while-asked": "the connection to {peer} broke while it was asked",
    # Objections to the peer's promotion. Older releases add no advice, so the first has its own.
    "objects-as-primary": "{node} is primary; first, on {node}: replctl demote {volume}",
    "objects-in-handshake": "{node} has not finished the handshake",
    "objects-as-candidate": "{node} is being promoted itself",
    "objects-as-busy": "{node} is {task}",
    "objects-to-generation": "{node} holds another generation",
    # The evidence for a promotion, and the permits. A generation stores them.
    "peer-agreed": "{peer} is connected and agreed",
    "only-replica": "this node was the last one to acknowledge writes",
    "sole-survivor": "this node was the last one to acknowledge writes, while degraded",
    "holds-release": "the last primary released the volume to this node",
    "confirmed-dead": "an operator confirmed that {peer} is stopped",
    "loss-accepted": "an operator accepted the loss of data by name",
    "damage-accepted": "an operator accepted the loss of data by name, even of an inconsistent "
    "replica",
    "signed": "{evidence} ({by})",
    "no-answer": "{peer} did not answer",
    "no-answer-permitted": "{by:operator} continued without {peer}, which did not answer",
    "no-answer-needed": "{peer} did not answer, and no write is acknowledged by this",
    "peer-inconsistent": "{peer} has stored that its replica is inconsistent",
    "peer-forced": "{peer} was promoted as it was",
    "peer-new": "{peer} shows a new replica in place of the one that was a member",
    # Results.
    "already-primary": "this node is primary already",
    "was-not-primary": "it was not primary",
    "demoted": "all writes are on every replica that is in sync",
    "demoted-while-full": "writes that waited for free space were not carried out",
    "withdrawn": "it has stepped down without its disk",
    # `replctl continue`.
    "arbiter-decides": f"its arbiter decides whether it continues without its peer → {STATUS}",
    "nothing-waits": "it does not wait for a permit: nothing that was written waits for a peer "
    f"→ {STATUS}",
    "never-asks": 'it continues degraded automatically: its configuration has no alone = "ask" '
    f"→ {STATUS}",
    "permit-pending": f"another permit is taking effect → {AGAIN}",
    "peer-is-back": "{peer} is back",
    "goes-on-alone": "it continues without {peer}",
    "no-longer-primary": "{node} is not primary any more",
    # Events.
    "ROLE_PRIMARY": "{node} is primary of {volume}",
    "ROLE_SECONDARY": "{node} is secondary of {volume}",
    "PROMOTED": "{node} was promoted: {evidence}",
    "RESUMED": "resuming as primary after a restart",
    "STEPPED_DOWN": "this node steps down: {reason}",
    "FROZEN": "{volume} is frozen: {peer} did not answer, and no operator has permitted {node} to "
    "continue without it",
    "THAWED": "{volume} was frozen for {frozen_s:.1f} s",
    "thawed-because": "{volume} was frozen for {frozen_s:.1f} s: {cause}",
    "ALONE_PERMITTED": "{by:operator} lets {node} continue without {peer}",
    "NODE_WAS_ABSENT": "this node did not run for {away_s:.1f} s: clients wait to hear from {peer}",
    "MARKED_OUTDATED": "the replica on {node} is outdated from now on",
    "SET_CHANGED": "every write is on {members: and }",
    "set-shrank": "new writes are only on {members: and }: {left: and } left the in-sync set",
    "set-grew": "every write is on {members: and }: {joined: and } joined the in-sync set",
    # The field `why` of SET_CHANGED, for a generation without a permit.
    "origin-first-contact": "first handshake of two new replicas",
    "origin-adopted": "an operator adopted this replica as the data source",
    "origin-promoted": "promotion",
    "origin-alone": "continued degraded without a member",
    "origin-joined": "a replica came into sync",
    "origin-peer-dead": "promotion after manual fencing",
    "origin-data-lost": "promotion that accepts the loss of data",
}


CODES = {
    "PROMOTE_NO_EVIDENCE": Code(
        error="This node cannot rule out that another node is primary.",
        remedy=TEMPLATES["no-evidence"],
    ),
    "PROMOTE_OUTDATED": Code(
        error="This replica is outdated: it lacks writes that another replica has.",
        remedy=TEMPLATES["outdated"],
    ),
    "PROMOTE_INCONSISTENT": Code(
        error="This replica is inconsistent: a resync to it has not finished.",
        remedy=Template(
            "",
            *_CONNECT_CONSISTENT,
            "that also needs `--accept-half-copied`, and a check of the filesystem",
        ),
    ),
    "PROMOTE_CACHE_LOST": Code(
        error="This replica may have lost unsynced writes in a power failure.",
        remedy=TEMPLATES["cache-lost"],
    ),
    "PROMOTE_FOREIGN": Code(
        error="The replica belongs to another volume than the cluster's of that name.",
        remedy="Mount the right disk, or discard this replica as the message says.",
    ),
    "PROMOTE_FRESH": Code(
        error="This replica is new, and has no data yet.",
        remedy="Let the nodes connect, and wait for any resync. If no other node has the data, "
        "run the command that the message gives.",
    ),
    "PROMOTE_PEER_REFUSED": Code(
        error="The connected peer does not agree to the promotion.",
        remedy="The message gives the peer's reason. If the peer is primary, run `replctl switch "
        "VOL`.",
    ),
    "PROMOTE_HANDSHAKE": Code(
        error="A handshake with the peer is in progress.", remedy=TEMPLATES["changing"]
    ),
    "VOLUME_BUSY": Code(
        error="A role change, the creation or the deletion of this volume is in progress. "
        "Or it is still opening its snapshots, "
        "or its services have changed during the snapshot for a backup.",
        remedy=TEMPLATES["changing"],
    ),
    "PROMOTE_SETTLING": Code(
        error="A resync between the two nodes has not finished.", remedy=TEMPLATES["being-resynced"]
    ),
    "PROMOTE_RELEASED": Code(
        error="When this node stopped, it allowed its peer to be promoted without it.",
        remedy="Let the nodes connect, or promote the peer. Do not force this node: the peer may "
        "be promoted at any time.",
    ),
    "PEER_IS_CONNECTED": Code(
        error="The peer that was declared dead is connected.",
        remedy="Leave out `--peer-dead`. If the peer is primary, run `replctl switch VOL`.",
    ),
    "DEMOTE_CLIENTS": Code(
        error="NBD clients are connected to the export.",
        remedy="Unmount or detach the volume, and stop its other clients. With `--drop-clients` "
        "they lose what they have not synced. A local mount or device is synced first, if the "
        "volume takes writes.",
    ),
    "NOT_PRIMARY": Code(
        error="The volume is not primary on this node.",
        remedy="Run the command on the primary, or move the volume with `replctl switch VOL`. If "
        "no node is primary, run `replctl promote VOL`.",
    ),
    "CONTINUE_NOT_NEEDED": Code(
        error="The volume is not waiting for permission to continue degraded.",
        remedy="If requests wait for another reason, `replctl status VOL` gives it.",
    ),
    "FROZEN": Code(
        event=("error", "Requests wait for the peer, the arbiter or an operator's permission."),
        remedy="Bring back the peer or the arbiter. `replctl status VOL` says how to continue "
        "without them.",
    ),
    "STEPPED_DOWN": Code(
        event=("warning", "This node was forced to become secondary; its clients were closed."),
        remedy="Find the primary with `replctl status VOL`, and connect the clients there.",
    ),
    "MARKED_OUTDATED": Code(
        event=("warning", "This replica lacks newer writes of its peer and is marked outdated."),
        remedy="Let the nodes connect. This replica is then resynced.",
    ),
    "NODE_WAS_ABSENT": Code(
        event=(
            "warning",
            "This process was paused. Clients wait until it has checked that the peer did not "
            "take over.",
        ),
        remedy="The node recovers by itself. Find out what paused it: swapping, a snapshot or "
        "migration of the machine, or a suspend.",
    ),
    "ALONE_PERMITTED": Code(
        event=("warning", "A primary got permission to continue without its peer."),
        remedy="Bring the peer back. Until it is in sync, only this node has the new writes.",
    ),
    "ROLE_PRIMARY": Code(event=("info", "This node is primary.")),
    "ROLE_SECONDARY": Code(event=("info", "This node is secondary.")),
    "PROMOTED": Code(
        event=("info", "A promotion was granted; the text gives the evidence and the operator.")
    ),
    "RESUMED": Code(
        event=("info", "This node was primary before a restart and has resumed that role.")
    ),
    "SET_CHANGED": Code(
        event=("info", "A new generation has begun; the text gives its in-sync set and cause.")
    ),
    "THAWED": Code(event=("info", "Requests continue after a freeze.")),
}
