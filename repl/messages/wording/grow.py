"""`replctl volume grow`."""

from repl.messages.steps import Step
from repl.messages.wording import (
    RUN_ON_PRIMARY,
    STATUS,
    UPGRADE_PEER,
    WAIT_IN_SYNC,
    Code,
    StepsOf,
    Template,
)

_ON_PRIMARY = (RUN_ON_PRIMARY, Step("or see what is missing", STATUS))

TEMPLATES: dict[str, Template | str] = {
    # Refusals.
    "never-shrinks": "it has {size_bytes} bytes, and a volume never shrinks "
    "→ give a larger size, or copy the data to a new, smaller volume",
    "growing": "it is growing to {size_bytes} bytes → wait until that has ended:  " + STATUS,
    "grow-without-data": Template("{node} is not primary, and has no data yet", *_ON_PRIMARY),
    "grow-apart": Template("{node} is not primary, and is not connected to its peer", *_ON_PRIMARY),
    "no-such-node": "its nodes are {known:, }, not {peer!r}",
    "cannot-confirm": Template(
        "{peer} is not connected, and a confirmation is not kept for later",
        "leave out --overwrite {peer}",
        Step(
            "if {peer} finds data behind the volume's end, it keeps it, so see",
            STATUS,
            node="{peer}",
        ),
    ),
    "zeroes-unchecked": Template(
        "{peer} runs a version of repld that zeroes the new space without a check",
        *UPGRADE_PEER,
        StepsOf(
            "confirm",
            "or, if its backing holds nothing of value there",
            loses="what {peer}'s backing holds behind byte {end}",
        ),
    ),
    "cannot-grow": Template(
        "{peer} runs a version of repld that cannot grow a replica", *UPGRADE_PEER
    ),
    "just-connected": "{node} and {peer} have just connected, and are not in sync yet "
    f"→ {WAIT_IN_SYNC}",
    "not-blank": Template(
        "{found}",
        StepsOf("found"),
        StepsOf("confirm", "to zero it for good", node="{node}", loses="that data"),
    ),
    "confirm-grow": "→ replctl volume grow {volume} {size_bytes} --overwrite {nodes: --overwrite } "
    "--confirm {volume}",
    "failed-there": Template(
        "the replica on {node} has failed: {error}", Step(command=STATUS, node="{node}")
    ),
    "stopping": "{node} is being stopped → repeat the command",
    "grow-incomplete": Template(
        "{cause}",
        Step("see", "replctl status"),
        Step("then repeat", "replctl volume grow {volume} {size_bytes}"),
    ),
    "grow-stopped": "an operator has stopped it, and nothing has changed",
    "grow-cut": "the connection to {peer} was lost",
    "grow-disk-failed": "the replica on {node} has failed",
    "size-unreported": "{node} has stored the size, but {peer} has not reported it",
    "past-the-check": "only the check of a command can be stopped, and the grow is past that "
    f"→ wait until it has ended:  {STATUS}",
    "not-growing": "{node} is not working on a grow → " + STATUS,
    # Results.
    "grow-stops": "The grow of {volume} stops. Nothing has changed.",
    "grows-later": "{peer} is not connected. Its replica grows when it returns, {need}",
    "grows-apart": "{peer} is in a split-brain with this node. Its replica grows anyway, {need}",
    "if-room": "if its backing can hold {size_bytes} bytes",
    "if-blank": "if its backing can hold {size_bytes} bytes and is blank in the new space",
    "peer-zeroes": "The release on {peer} zeroes new space without a check.",
    # This node's refusal of a peer of another size.
    "goodbye-growing": "its replica is growing to {size_bytes} bytes, and it returns by itself",
    "goodbye-small": "{cause}; {cause:advice}",
    # Events.
    "REPLICA_RESIZED": "the replica on {node} has {size_bytes:size} now, not {before_bytes:size}",
    "VOLUME_GROWN": "{volume} has {size_bytes:size} for new clients of {node}",
    "cannot-follow": "{node} cannot take the size of {peer}'s replica: {cause}",
}


CODES = {
    "GROW_SMALLER": Code(
        error="The size is below the volume's. A volume never shrinks.",
        remedy=TEMPLATES["never-shrinks"],
    ),
    "GROW_NO_ROOM": Code(
        error="A node's backing or state directory cannot hold the new size.",
        remedy="On the node that the message names, enlarge the backing device or free some space "
        "in the filesystem. Then repeat `replctl volume grow VOL SIZE`. A replica that has missed "
        "a grow grows by itself once it has the space.",
    ),
    "GROW_NOT_BLANK": Code(
        error="A backing holds data beyond the volume's end, or cannot be read there.",
        remedy="On the node that the message names, save that data or use another backing. To "
        "zero it for good, run `replctl volume grow VOL SIZE --overwrite NODE --confirm VOL`. If "
        "that node has missed the grow, run the command there.",
    ),
    "GROW_INCOMPLETE": Code(
        error="A grow was interrupted, or its device or filesystem could not follow.",
        remedy="Remove the cause that the message names. Then repeat `replctl volume grow VOL "
        "SIZE` with the total size, which finishes the grow.",
    ),
    "GROW_FAILED": Code(
        event=("error", "This replica cannot take its peer's size, so it is not replicated."),
        remedy="Replication has stopped. As `replctl status VOL` says, enlarge this node's "
        "backing, or decide about the data behind the volume's end. The replica then grows and "
        "resyncs by itself.",
    ),
    "VOLUME_GROWN": Code(
        event=(
            "info",
            "Every replica in the in-sync set has grown, and new clients get the new size.",
        ),
        remedy="Reconnect the NBD clients that need the new size.",
    ),
    "SIZE_DIFFERS": Code(
        event=("warning", "The configured size is not the stored one, which is used."),
        remedy="A volume that the cluster manages takes its primary's size by itself. For one in "
        "configuration files, set `size` to the stored size, or remove the key. To enlarge the "
        "volume, run `replctl volume grow VOL SIZE`.",
    ),
    "REPLICA_RESIZED": Code(event=("info", "This node has stored a new size for its replica.")),
}
