"""The holder: a node that uses a volume over the network, and alone."""

from repl.messages.steps import Step
from repl.messages.wording import STATUS, UPGRADE_PEER, Code, Template

TEMPLATES: dict[str, Template | str] = {
    "held": Template(
        "{holder} holds {volume}, and a volume is attached on one node at a time",
        Step("unmount and detach it on {holder}", node="{holder}"),
        Step(
            "if {holder} is dead, repeat the command with --take-over",
            loses="the writes that {holder} has not synced",
        ),
    ),
    "held-by-two": Template(
        "{holder} and {second} both hold {volume}, for a migration",
        "wait until it has ended",
        Step(
            "if it has failed, detach {volume} on the node without the guest",
            where="the node without the guest",
        ),
        Step(
            "if that node is dead",
            "replctl attach {volume} --take-over",
            where="the other one",
            loses="what the dead node has not synced",
        ),
    ),
    "no-holder-to-join": Template(
        "{holder} does not hold {volume}, so no guest can migrate from there",
        Step("check the name of the source, which must have attached {volume} with --hold", STATUS),
    ),
    "keeps-one-holder": Template(
        "{peer} runs a version of repld that would forget a second holder", *UPGRADE_PEER
    ),
    "newcomer-forgets-marks": "{peer} runs a version of repld that would forget the holder; "
    "upgrade {peer}",
    "held-fenced": Template(
        "{holder} is fenced off {volume}, and the fence holds the volume",
        "wait until Kubernetes has deleted that attachment",
        "or repeat the command with --take-over",
    ),
    "used-by-clients": Template(
        "{node} serves it to other clients: {names:, }",
        "stop them",
        Step("or close them with --take-over", loses="the writes that they have not synced"),
    ),
    "holder-on-primary": "{node} is not the primary of {volume} → " + STATUS,
    "holder-interrupted": Template(
        "the primary of {volume} has changed, or cannot reach its peer",
        "repeat the command",
        Step("if it fails again", STATUS),
    ),
    "keeps-no-holders": Template(
        "{peer} runs a version of repld that would forget the holder", *UPGRADE_PEER
    ),
    "fence-outdated": "{volume} has another id, or {holder} holds it with another number "
    "→ decide anew whether {holder} must be fenced:  " + STATUS,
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
    "RELEASE_PENDING": Code(
        problem="This node could not end its hold on a volume yet. Its daemon keeps trying.",
        remedy="Remove the cause that the status names: close the device, or bring the volume's "
        "primary back. To keep the volume on this node instead, attach it again.",
    ),
    "HOLDER_CHANGED": Code(
        event=("info", "A node has acquired the volume, and no other client is served.")
    ),
    "HOLDER_RELEASED": Code(event=("info", "A node's hold on the volume has been released.")),
}
