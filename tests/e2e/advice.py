"""Runs the commands that a refusal or the status advises, as they are printed."""

import re
import shlex

_COMMAND = re.compile(r"replctl ((?:(?!  |, then|[;()]).)+)")


def advised(text):
    """Return the arguments of each `replctl` command in the text."""
    return [shlex.split(command) for command in _COMMAND.findall(text)]


def run_advice(node, text, which=0):
    """Run one of the advised commands on the node; it must succeed."""
    commands = advised(text)
    assert commands, f"no command is advised: {text}"
    node.ctl_ok(*commands[which])


def commands_of(step):
    """Return the arguments of each `replctl` command in an element of `next_steps`."""
    return [shlex.split(each)[1:] for each in step["command"].split(" && ") if each]
