"""Run the guide for two nodes, unchanged, on two machines made of namespaces."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.e2e.machines import Machine, two_machines
from tests.e2e.readme_blocks import NODES, Step, steps_in
from tests.support.attached import dead_devices, loop_devices
from tests.support.daemon import wait_for
from tests.support.probes import no_network_namespaces

PAGE = "docs/operations/without-etcd.md"
SECTIONS = ("Set up two nodes", "Fail over by hand", "Encrypt replication")
#: What a crash and a reboot leave: no process of ours, no mount of a volume, and an empty /run.
#: It runs in the machine's own process namespace. The brackets keep pkill from matching itself.
CRASH = """
pkill -KILL -f '[r]epl[d.]'
for point in $(findmnt -rno TARGET | grep -E '^/(srv|run)/'); do umount -l "$point" || true; done
rm -rf /run/repl
"""

STARTS_DAEMON = re.compile(r"^\s*repld\b.*&\s*$", re.MULTILINE)


def carry_out(step: Step, machine: Machine, output: Path) -> None:
    with output.open("a") as said:
        said.write(f"\n--- {step.kind} on {step.node}\n{step.text}\n---\n")
    if step.kind == "file":
        folder = Path(step.path).parent
        assert machine.run(f"test -d {folder}", output).returncode == 0, f"no step makes {folder}"
        machine.write_file(step.path, step.text)
        return
    script = step.text if step.kind == "run" else CRASH
    done = machine.run(script, output)
    assert done.returncode == step.exit_status, (
        f"The last step on {step.node} ended with {done.returncode}, "
        f"not {step.exit_status}:\n{output.read_text()}"
    )
    if STARTS_DAEMON.search(step.text):
        # A reader takes longer to go on to the next command than a daemon takes to start.
        wait_for(
            lambda: machine.run("replctl status >/dev/null 2>&1", output).returncode == 0,
            what=f"repld on {step.node} answers",
        )


def test_guide_for_two_nodes_shows_commands_for_both_nodes() -> None:
    steps = steps_in(PAGE, *SECTIONS)
    run_on = {step.node for step in steps if step.kind == "run"}
    assert run_on == set(NODES)
    commands = "\n".join(step.text for step in steps)
    for command in ("repld --config", "replctl mount", "replctl umount", "replctl status"):
        assert command in commands


@pytest.mark.slow
def test_readme_commands_work_on_two_nodes(tmp_path: Path) -> None:
    if no_network_namespaces():
        pytest.skip("this machine allows no namespaces")
    output = tmp_path / "said.txt"
    others = loop_devices()
    with two_machines() as machines:
        for step in steps_in(PAGE, *SECTIONS):
            carry_out(step, machines[step.node], output)
    # The devices belonged to machines that were switched off; the kernel clears them with those.
    wait_for(lambda: not dead_devices(others), what="no loop device is left")
