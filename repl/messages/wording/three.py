"""Volumes with three replicas."""

from repl.messages.steps import Step
from repl.messages.wording import (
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

_COPY_FROM_LOSER = Step("copy what you need from the losing side", where="the losing side")
_DISCARD_LOSERS = Step(
    "then overwrite its replicas",
    "replctl volume adopt {volume} --discard --lose-data --confirm {volume}",
    where="each node of the losing side",
    loses="that side's writes",
)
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
            "replctl promote {volume} --peer-dead {names}",
            loses="any later write",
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
    "see-better-node": Template(
        "", peer_status("{peer} is running, and has the better replica; see")
    ),
    "may-have-better-replica": Template(
        "",
        Step(
            "start repld on {peer}, and check the network to it, because its replica may "
            "be complete",
            node="{peer}",
        ),
    ),
    # A split-brain between nodes that are no pair.
    "third-diverged": Template(
        "{node} and {peer} have diverged: each may have acknowledged writes that the other "
        "lacks, and both are kept",
        _COPY_FROM_LOSER,
        Step(
            "unless that primary is alone",
            "replctl failover pause {volume}",
            where="the losing side's primary",
        ),
        Step("then", "replctl demote {volume}", where="the losing side's primary"),
        _DISCARD_LOSERS,
        Step(
            "if the kept side has no primary", "replctl promote {volume}", where="one of its nodes"
        ),
        Step("once two replicas are in sync", "replctl failover resume {volume}"),
    ),
    "third-promoted": Template(
        "an operator has promoted {peer} in place of {node}, so {node} does not become primary",
        _COPY_FROM_LOSER,
        Step("if it has a primary", "replctl demote {volume}", where="that primary"),
        _DISCARD_LOSERS,
        _KEEP_THIS_SIDE,
    ),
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

CODES: dict[str, Code] = {}
