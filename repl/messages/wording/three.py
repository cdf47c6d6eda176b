"""Volumes with three replicas."""

from repl.messages.steps import Step
from repl.messages.wording import (
    AGAIN,
    BRING_PEER,
    LOSE_DATA,
    RUN_ON_PRIMARY,
    START_REPLD,
    STATUS,
    Code,
    StepsOf,
    Template,
    peer_status,
)

_PEERS_DEAD = "replctl promote {volume} --peer-dead {names}"
_ONLY_ON = "are only on {nodes: and }"
_KEEP_THIS_SIDE = Step(
    "if {peer} is gone for good", LOSE_DATA, node="{node}", loses="the writes that only it has"
)

TEMPLATES: dict[str, Template | str] = {
    # Handshakes.
    "third-without-base": "The two nodes have no record of their differences in common, so every "
    "block of {node} is compared.",
    "follower-is-no-source": "{node} is the follower of {volume}, which is no source of a resync",
    "third-is-no-source": "{node} takes data only from its peer or from a primary, and {peer} is "
    "neither",
    "follows-other-side": "{node} is being resynced by another primary, from which {peer} has "
    "diverged after a forced promotion",
    "serves-no-third": "{node} is not serving {volume} now, and only the primary resyncs the third "
    "replica",
    "peer-serves-no-third": "{peer} is not serving {volume} now, and only the primary resyncs the "
    "third replica",
    "cannot-be-third": "{peer} runs a version of repld without three replicas, or has other "
    "[failover] settings than {node}",
    "fix-NOT_A_SOURCE": "→ the primary connects to {node} by itself; see which node that is:  "
    + STATUS,
    # Changes of the in-sync set.
    "set-with-follower": "every write is on {members: and }, and on the follower {follower}",
    "set-without-follower": "new writes are on {members: and }, without a follower",
    # Promotion.
    "is-follower": Template(
        "{node} is the follower of {volume}, and cannot know whether the other two have "
        "continued without it",
        Step("bring one of them back", where="one of them"),
        StepsOf("peer_dead", "or"),
    ),
    "peers-dead": Template(
        "",
        Step(
            "if {nodes: and } are stopped or have lost their disks, and neither "
            "acknowledged a write without {node}",
            _PEERS_DEAD,
            loses="any later write",
        ),
    ),
    "rest-dead": Template(
        "",
        Step(
            "if {absent} is stopped or has lost its disk, and acknowledged no write without {node}",
            _PEERS_DEAD,
            loses="any later write",
        ),
    ),
    "no-better-replica": Template(
        "",
        Step(
            "to serve this replica, because no other is better",
            _PEERS_DEAD,
            loses="any write that only a former disk has",
        ),
    ),
    "give-up-none": Template(
        "",
        StepsOf(
            "resort",
            "to serve this replica, because no other is better",
            loses="any write that it lacks",
        ),
    ),
    "give-up-both": Template(
        "",
        StepsOf(
            "resort",
            "if both {nodes: and } are gone for good",
            loses="the writes that only they have",
        ),
    ),
    "all-confirmed-dead": "an operator confirmed that {nodes: and } are stopped",
    "all-called-dead": "{by:operator} confirmed that {nodes: and } are stopped",
    "three-never-serve": "→ without another replica, this node does not serve by itself",
    "not-ruled-out": Template(
        "{nodes: or } may be primary, or may hold newer writes",
        BRING_PEER,
        StepsOf("peer_dead", "or"),
    ),
    "third-unheard": Template(
        "{peer} holds the third replica, may have taken {volume} over, and does not answer",
        START_REPLD,
        "then run the command again",
        StepsOf("peer_dead", "or"),
    ),
    "has-better-claim": Template(
        "{peer} is running, and is primary or has a newer replica than {node}", peer_status()
    ),
    "has-kept-writes": Template(
        "{peer} is running, and has the writes that {node} may have lost with its power",
        peer_status("serve that replica instead; see"),
    ),
    "survivor-unheard": "{peer} may still show that it has the writes that {node} may have lost "
    f"with its power → {AGAIN}",
    "awaits-primary": "{peer} is running, and replicates with {node} only once one of them is "
    "primary",
    "see-better-node": Template(
        "", peer_status("{peer} is running, and has the better replica; see")
    ),
    "newer-node-is-inconsistent": Template(
        "",
        peer_status("{peer} has a newer replica, which is inconsistent; see"),
        StepsOf("resort", "or, to serve this older one", loses="the writes that it lacks"),
    ),
    "may-have-better-replica": Template(
        "",
        Step(
            "start repld on {peer}, and check the network to it, because its replica may "
            "be complete",
            node="{peer}",
        ),
    ),
    # Two of three after a power cut.
    "two-of-three": "{peer} has not returned, {follower} has the same generation, and {grant}",
    "two-serve-soon": "→ unless the third node returns, this node serves with {peer} in "
    "{left_s:.0f} s",
    "follower-needed": Template(
        "",
        Step("or start repld on {peer}, with which this node serves by itself", node="{peer}"),
    ),
    "two-cannot-serve": "→ this node does not serve with {peer} alone, because {cause}",
    "follower-waits": "{peer} has not ruled out that the third node has newer writes",
    "follower-unusable": "the replica of {peer} is incomplete, or does not fit this one",
    "follower-elsewhere": "the two are not in the same generation",
    "follower-without-contact": "the two remember no common contact, so one may have been restored",
    "backing-unverified": "nothing shows that the backing of {node} is not an old image",
    "grant-unrecorded": Template(
        "{peer} has handed {volume} over, but neither etcd nor the follower has recorded that "
        "{node} takes it, so those two could serve as well",
        Step("start a majority of etcd's voters", where="the voters"),
        Step("or bring {peer} back", node="{peer}"),
        StepsOf("peer_dead", "or"),
    ),
    # A split-brain.
    "sides": "the replicas have diverged, and all are kept. {sides:sentences}",
    "side-continued": "the writes that {writers: or } has acknowledged since {since_s:time} "
    f"(generation {{counter}}) {_ONLY_ON}",
    "side-forced": "the writes that {writers: or } has acknowledged since the forced promotion at "
    f"{{since_s:time}} (generation {{counter}}) {_ONLY_ON}",
    "side-unflushed": "the last writes that {writers: or } has acknowledged in generation "
    f"{{counter}}, if they were not flushed, {_ONLY_ON}",
    "discarded-primary": "a former primary",
    "choose-side": Template("", StepsOf("steps")),
    "keep-side": Template(
        "", Step("to keep {kept: and }, first copy what you need from {lost: and }", node="{at}")
    ),
    "pause-side": Template("", Step("then", "replctl failover pause {volume}", node="{at}")),
    "demote-side": Template("", Step("then", "replctl demote {volume}", node="{at}")),
    "discard-side": Template(
        "",
        Step(
            "then overwrite the replica",
            "replctl volume adopt {volume} --discard --lose-data --confirm {volume}",
            node="{at}",
            loses="the writes of its side",
        ),
    ),
    "promote-side": Template(
        "", Step("then, unless a node serves by itself", "replctl promote {volume}", node="{at}")
    ),
    "resume-side": Template(
        "", Step("once two replicas are in sync", "replctl failover resume {volume}", node="{at}")
    ),
    "third-promoted": Template(
        "an operator has promoted {peer} in place of {node}, so {node} does not become primary",
        StepsOf("way"),
        _KEEP_THIS_SIDE,
    ),
    "see-promoted-node": Template("", peer_status("see whether {peer} serves")),
    "promotion-recorded": Template(
        "etcd shows that another replica was promoted in place of {node}, and {peer} has not "
        "shown otherwise, so {node} does not become primary",
        Step("start repld on {peer}, and check the network to it", node="{peer}"),
        _KEEP_THIS_SIDE,
    ),
    "grow-on-primary": Template(
        "only the primary reaches all three replicas of {volume}, and {node} is not primary.",
        RUN_ON_PRIMARY,
    ),
    # Exchanging the secondary and the follower.
    "exchange-needs-primary": "only the primary chooses its secondary, and {node} is not primary",
    "exchange-needs-three": "the secondary and the follower can change places only while all three "
    "replicas are in sync",
    "made-way": "{peer} has changed places with {follower}",
    "exchanged": "{peer} is the secondary now",
}

CODES: dict[str, Code] = {
    "GRANT_UNRECORDED": Code(
        blocker="The peer has handed the volume over. With three replicas, this node must record "
        "in etcd or on the follower that it takes the volume, and neither has done so.",
        remedy="Start a majority of etcd's voters, or bring the peer back. If both other nodes are "
        "gone for good, follow `replctl status VOL`.",
    ),
}
