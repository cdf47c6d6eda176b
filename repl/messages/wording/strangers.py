"""A stranger: a machine that has the identity of a node and is not that node, such as a clone."""

from repl.messages.steps import Step
from repl.messages.wording import Code

#: The next step on a stranger.
ON_A_CLONE = Step(
    "stop repld, or make the machine a new node with a bundle from `cluster add`",
    "replctl cluster join --cloned BUNDLE",
)

CODES = {
    "STRANGER": Code(
        error="This machine has the files of a node, but is not at that node's address.",
        event=("warning", "A machine has the identity of a node, but is not at its address."),
        remedy="Switch that machine off, or make it a new node with `replctl cluster join "
        "--cloned BUNDLE`. If it is the real node, give it its address back.",
    ),
}
