"""Volumes with three replicas."""

from repl.messages.wording import STATUS, Code

TEMPLATES = {
    # Handshakes.
    "third-without-base": "The two nodes have no record of their differences in common, so every "
    "block of {node} is compared.",
    "follower-is-no-source": "{node} is the follower of {volume}, which is no source of a resync",
    "third-is-no-source": "{node} takes data only from its peer or from a primary, and {peer} is "
    "neither",
    "serves-no-third": "{node} is not serving {volume} now, and only the primary resyncs the third "
    "replica",
    "cannot-be-third": "{peer} runs a version of repld without three replicas, or has other "
    "[failover] settings than {node}",
    "fix-NOT_A_SOURCE": "→ the primary connects to {node} by itself; see which node that is: "
    + STATUS,
    # Changes of the in-sync set.
    "set-with-follower": "every write is on {members: and }, and on the follower {follower}",
    "set-without-follower": "new writes are on {members: and }, without a follower",
    # Promotion.
    "is-follower": "{node} is the follower of {volume}, and cannot know whether the other two have "
    "continued without it. → bring one of them back; or if both are down, and neither served "
    "without this replica (this gives up any later write): "
    "replctl promote {volume} --peer-dead {members}",
    "grow-on-primary": "only the primary reaches all three replicas of {volume}, and {node} is not "
    "primary. → run the command on the primary",
    # Exchanging the secondary and the follower.
    "exchange-needs-primary": "only the primary chooses its secondary, and {node} is not primary",
    "exchange-needs-three": "the secondary and the follower can change places only while all three "
    "replicas are in sync",
    "made-way": "{peer} has made way for {follower}",
    "exchanged": "{peer} is the secondary now",
}

CODES: dict[str, Code] = {}
