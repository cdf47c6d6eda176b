"""An operator who knows only what `replctl` prints about a volume that no node serves."""

import re
import shlex

#: The advice must end within so many steps.
STEPS_MAX = 5
_STEP = re.compile(r"(?:\bon (\S+))?:  (replctl .*)$")


def next_line(listing, name):
    """Return the advice that the text of `replctl list` gives for a volume; "" without any."""
    found = re.search(rf"^{name}: .*\nNext  (.*)$", listing, re.M)
    return found[1] if found else ""


def first_step(advice):
    """Return the node of the first step that has commands, or None, and their arguments."""
    for alternative in advice.split("   "):
        if found := _STEP.search(alternative):
            return found[1], [shlex.split(each)[1:] for each in found[2].split(" && ")]
    raise AssertionError(f"no command is advised: {advice}")
