"""The holder: a node that uses a volume over the network, and alone."""

from repl.messages.wording import STATUS, Code

TEMPLATES = {
    "held": "{holder} holds {volume}, and a volume is attached on one node at a time "
    "→ unmount and detach it on {holder}; if {holder} is dead, repeat the command with "
    "--take-over, which loses the writes that {holder} has not synced",
    "held-by-two": "{holder} and {second} both hold {volume}, for a migration "
    "→ wait until it has ended; if it has failed, detach {volume} on the node without the guest; "
    "if that node is dead, on the other one:  replctl attach {volume} --take-over",
    "no-holder-to-join": "{holder} does not hold {volume}, so no guest can migrate from there "
    "→ check the name of the source; it must have attached {volume} with --hold: " + STATUS,
    "keeps-one-holder": "{peer} runs a version of repld that would forget a second holder "
    "→ upgrade {peer}, then repeat the command",
    "newcomer-forgets-marks": "{peer} runs a version of repld that would forget the holder; "
    "upgrade {peer}",
    "held-fenced": "{holder} is fenced off {volume}, and the fence holds the volume "
    "→ wait until Kubernetes has deleted that attachment; or repeat the command with --take-over",
    "used-by-clients": "{node} serves it to other clients: {names:, } → stop them; or close them "
    "with --take-over, which loses the writes that they have not synced",
    "holder-on-primary": "{node} is not the primary of {volume} → " + STATUS,
    "holder-interrupted": "the primary of {volume} has changed, or cannot reach its peer "
    "→ repeat the command; if it fails again: " + STATUS,
    "keeps-no-holders": "{peer} runs a version of repld that would forget the holder "
    "→ upgrade {peer}, then repeat the command",
    "fence-outdated": "{volume} has another id, or {holder} holds it with another number "
    "→ decide anew whether {holder} must be fenced: " + STATUS,
    # Why a device fails.
    "hold-taken": "{holder} has taken {volume} over",
    "hold-ended": "the hold on {volume} has ended: it was released, or a power loss, a forced "
    "promotion or a rollback may have changed the data under the device",
    "hold-older": "{node} serves an older or another {volume} than the device has used",
    # Events.
    "HOLDER_CHANGED": "{holder} holds {volume} now, with the number {number}",
    "HOLDER_RELEASED": "{holder} no longer holds {volume}",
}


CODES = {
    "VOLUME_HELD": Code(
        error="Another node has the volume attached.",
        remedy="Unmount and detach the volume on the node that the message names. If that node is "
        "dead, add `--take-over` to `replctl mount` or `replctl attach`.",
    ),
    "FENCE_OUTDATED": Code(
        error="A request to fence a node is out of date: the volume's id or its holder's number "
        "has changed.",
        remedy="Read the status of the volume again. If the node must still be fenced, repeat the "
        "command with the volume id and the hold number from there.",
    ),
    "HOLD_LOST": Code(
        error="A device on a node without a replica may no longer use its volume.",
        remedy="Treat it as a crash: mount the volume again, and let the filesystem and the "
        "applications recover.",
    ),
    "HOLDER_CHANGED": Code(
        event=("info", "A node has acquired the volume, and no other client is served.")
    ),
    "HOLDER_RELEASED": Code(event=("info", "A node's hold on the volume has been released.")),
}
