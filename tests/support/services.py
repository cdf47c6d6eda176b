"""`command:` services that write down their calls, and fail or hang on request."""

import json

SCRIPT = """#!/bin/sh
# NAME VERB. The files beside this script decide what happens.
cd "$(dirname "$0")"
echo "$2 $1" >>calls
while [ -e "hang-$2-$1" ]; do sleep 0.05; done
if [ -e "fail-$2-$1" ]; then echo "$1 is broken" >&2; exit 3; fi
"""


class Scripted:
    """The scripted services of one node."""

    def __init__(self, folder):
        self.folder = folder / "scripted"
        self.program = self.folder / "service"
        self.folder.mkdir(parents=True)
        self.program.write_text(SCRIPT)
        self.program.chmod(0o755)
        (self.folder / "calls").touch()

    def entry(self, name):
        return f"command:{self.program} {name}"

    def calls(self):
        return (self.folder / "calls").read_text().splitlines()

    def take_calls(self):
        calls = self.calls()
        (self.folder / "calls").write_text("")
        return calls

    def make(self, trouble):
        """Cause a trouble such as "fail-start-a" or "hang-stop-b"."""
        (self.folder / trouble).touch()

    def mend(self, trouble):
        (self.folder / trouble).unlink()


def configure(node, *entries):
    """Write the node's configuration with this `start` list for its last volume."""
    node.write_config(f"{node.config_text()}start = [{', '.join(map(_toml, entries))}]\n")


def _toml(entry):
    if isinstance(entry, dict):
        return "{" + ", ".join(f"{key} = {_toml(value)}" for key, value in entry.items()) + "}"
    return json.dumps(entry)


def wait_services(node, state, **more):
    """Wait until `services` of the status has this state and these fields; return it."""
    wanted = {"state": state, **more}.items()
    volume = node.wait_volume(lambda v: wanted <= (v["services"] or {}).items(), f"has {wanted}")
    return volume["services"]


def blockers(node, of="services"):
    """Return the node and code of each blocker."""
    return {(each["node"], each["code"]) for each in node.volume()[of]["blockers"]}


def scripted_pair(pair, *names):
    """Give both nodes scripted services; return their `Scripted`, alpha's first."""
    both = [Scripted(node.folder) for node in pair.nodes]
    for node, scripted in zip(pair.nodes, both, strict=True):
        configure(node, *map(scripted.entry, names))
    return both


def outcome(node, *arguments):
    """Run `replctl`; return the error's code, or the result if it succeeds."""
    done = node.ctl("--json", *arguments)
    reply = json.loads(done.stdout)
    return reply["error"]["code"] if done.returncode else reply
