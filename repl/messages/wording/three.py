"""Volumes with three replicas."""

from repl.messages.wording import STATUS, Code

_DISCARD = "replctl volume adopt {volume} --discard --lose-data --confirm {volume}"
_KEEP_THIS_SIDE = (
    "if {peer} is gone for good, give up its writes, on {node}: "
    "replctl promote {volume} --lose-data {volume}"
)

TEMPLATES = {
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
    "fix-NOT_A_SOURCE": "→ the primary connects to {node} by itself; see which node that is: "
    + STATUS,
    # Changes of the in-sync set.
    "set-with-follower": "every write is on {members: and }, and on the follower {follower}",
    "set-without-follower": "new writes are on {members: and }, without a follower",
    # Promotion.
    "is-follower": "{node} is the follower of {volume}, and cannot know whether the other two have "
    "continued without it → bring one of them back; or {peer_dead:next}",
    "peers-dead": "→ if {nodes: and } are stopped or have lost their disks, and neither "
    "acknowledged a write without {node} (this gives up any later write): "
    "replctl promote {volume} --peer-dead {names}",
    "give-up-both": "→ if both {nodes: and } are gone for good, give up the writes that only they "
    "have: {resort:next}",
    "all-confirmed-dead": "an operator confirmed that {nodes: and } are stopped",
    "all-called-dead": "{by:operator} confirmed that {nodes: and } are stopped",
    "three-never-serve": "→ without another replica, this node does not serve by itself",
    "not-ruled-out": "{nodes: or } may be primary, or may hold newer writes → bring it back; or "
    "{peer_dead:next}",
    "third-unheard": "{peer} holds the third replica, may have taken {volume} over, and does not "
    "answer → start repld on {peer}, and run the command again; or {peer_dead:next}",
    "has-better-claim": "{peer} is running, and is primary or has a newer replica than {node} "
    "→ on {peer}: " + STATUS,
    "see-better-node": "→ {peer} is running, and has the better replica; on {peer}: " + STATUS,
    "may-have-better-replica": "→ start repld on {peer}, and check the network to it, because its "
    "replica may be complete",
    # A split-brain between nodes that are no pair.
    "third-diverged": "{node} and {peer} have diverged: each may have acknowledged writes that the "
    "other lacks, and both are kept → copy what you need from the losing side; "
    "on its primary (no pause if alone): "
    "replctl failover pause {volume}; replctl demote {volume}; "
    f"on each of its nodes (this gives up that side's writes): {_DISCARD}; "
    "if the kept side has no primary, run there: replctl promote {volume}; "
    "once two replicas are in sync: replctl failover resume {volume}",
    "third-promoted": "an operator has promoted {peer} in place of {node}, so {node} does not "
    "become primary → copy what you need from the losing side; "
    "if it has a primary, run there: replctl demote {volume}; "
    f"on each losing node (this gives up its writes): {_DISCARD}; {_KEEP_THIS_SIDE}",
    "promotion-recorded": "etcd shows that another replica was promoted in place of {node}, and "
    "{peer} has not shown otherwise, so {node} does not become primary → start repld on {peer}, "
    f"and check the network to it; {_KEEP_THIS_SIDE}",
    "grow-on-primary": "only the primary reaches all three replicas of {volume}, and {node} is not "
    "primary. → run the command on the primary",
    # Exchanging the secondary and the follower.
    "exchange-needs-primary": "only the primary chooses its secondary, and {node} is not primary",
    "exchange-needs-three": "the secondary and the follower can change places only while all three "
    "replicas are in sync",
    "made-way": "{peer} has changed places with {follower}",
    "exchanged": "{peer} is the secondary now",
}

CODES: dict[str, Code] = {}
