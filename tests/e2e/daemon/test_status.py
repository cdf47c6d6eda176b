"""The status of real daemons: one file for both, the device, and a group that may only read."""

from __future__ import annotations

import json
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from repl.api.commands import COMMANDS
from tests.support.attached import BY_FUSE, attaching_pair, mount_point
from tests.support.daemon import ROOT, Node
from tests.support.pair import Pair
from tests.support.probes import not_root

pytestmark = pytest.mark.skipif(not_root(), reason="needs root, to mount and to change the user")

USER, READERS, OTHERS = 54321, 54322, 54323
#: The other user may be unable to read the checkout, so everything is imported first.
AS_USER = """
import difflib, encodings.idna, os, sys
from repl.cli.main import cli, main
from repl.api.client import Client
from repl.api.commands import COMMANDS
from repl.messages.errors import ReplError
list(cli.commands.values())
os.setgroups([{group}]); os.setgid({user}); os.setuid({user})
client = Client(sys.argv[1])
def code_of(call, *arguments):
    try:
        call(*arguments)
    except ReplError as error:
        return error.code
"""


def as_user(node: Node, group: int, code: str) -> list[str]:
    """Run Python as a member of `group`, and return the lines that it prints."""
    program = AS_USER.format(user=USER, group=group) + code
    command = [sys.executable, "-c", program, str(node.control)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


def test_group_reads_and_changes_nothing(pair: Pair) -> None:
    alpha = pair.alpha
    pair.folder.chmod(0o755)
    alpha.write_config(alpha.config_text().replace("[node]", f"[node]\nstatus_group = {READERS}"))
    alpha.folder.chmod(0o755)
    alpha.start()
    reads = [["status", "r0"], ["events"], ["version"]]
    as_user(alpha, READERS, f"for a in {reads}: assert main(['--socket', sys.argv[1], *a]) == 0")
    verbs = [verb for verb, command in COMMANDS.items() if command.route]
    changes = f"for verb in {verbs}: print(code_of(client.run, COMMANDS[verb](), 'r0'))"
    assert as_user(alpha, READERS, changes) == ["PERMISSION"] * len(verbs)
    assert as_user(alpha, OTHERS, "print(code_of(client.status))") == ["PERMISSION"]

    # A connection that outlasts the group's permission gains no right.
    outlasting = """
connection = client._open(30)
print(flush=True); sys.stdin.readline()
status = connection.request("POST", "/v1/volumes/r0/stop")
print(status, code_of(client.status))
"""
    program = AS_USER.format(user=USER, group=READERS) + outlasting
    command = [sys.executable, "-c", program, str(alpha.control)]
    with subprocess.Popen(command, cwd=ROOT, stdin=-1, stdout=-1, text=True) as reader:
        reader.stdout.readline()
        alpha.write_config()
        alpha.ctl_ok("config", "reload")
        assert reader.communicate("\n", timeout=60)[0].split() == ["403", "PERMISSION"]

    alpha.write_config(alpha.config_text().replace("[node]", '[node]\nstatus_group = "no such"'))
    alpha.ctl_ok("config", "reload")
    assert stat.S_IMODE(os.stat(alpha.control).st_mode) == 0o600
    alpha.wait_logged("status_group")


def shared_file(pair: Pair) -> Path:
    def each(value) -> str:
        return "{" + ", ".join(f'{node.name} = "{value(node)}"' for node in pair.nodes) + "}"

    lines = [
        f"node.state_dir = {each(lambda node: node.state_dir)}",
        f"node.control = {each(lambda node: node.control)}",
        f"nbd.socket = {each(lambda node: node.nbd_socket)}",
        *(f'peers.{node.name}.address = "127.0.0.1:{node.peer_port}"' for node in pair.nodes),
        "[volumes.r0]",
        'size = "96M"',
        f"backing = {each(Node.backing)}",
        'peers = ["alpha", "beta"]',
    ]
    path = pair.folder / "both.toml"
    path.write_text("\r\n".join(lines), "utf-16")
    return path


def test_pair_runs_on_one_file_and_shows_its_mount(monkeypatch: pytest.MonkeyPatch) -> None:
    with attaching_pair() as pair:
        daemon = [sys.executable, "-m", "repl.node.main", "--config", str(shared_file(pair))]
        monkeypatch.setattr(Node, "repld_command", lambda node: [*daemon, "--node", node.name])
        pair.start_in_sync(pair.alpha)
        alpha, point = pair.alpha, str(mount_point(pair.alpha))
        assert json.loads(alpha.ctl_ok("config", "reload", "--json"))["changes"] == []
        alpha.ctl_ok("mount", "r0", point, "--mkfs", "ext4", *BY_FUSE)
        device = os.path.realpath(alpha.folder / "devices" / "r0")
        assert alpha.volume()["attachment"] == {"device": device, "mount_points": [point]}
        assert pair.beta.volume()["attachment"] is None
        assert alpha.peer_of()["encrypted"] is False
        shown = alpha.ctl_ok("status")
        assert device in shown and point in shown
        alpha.ctl_ok("umount", point)
        assert alpha.volume()["attachment"] is None
