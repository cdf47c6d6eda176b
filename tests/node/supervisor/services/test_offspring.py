"""Which real processes count as those of a `command:`. A folder stands in for the volume."""

import contextlib
import os
import signal
import subprocess
import time

import pytest

from repl.node.supervisor.services.kinds import offspring
from repl.node.supervisor.services.kinds.offspring import VARIABLE, Offspring
from repl.node.supervisor.services.leftovers import follow_rename
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.survivors import Presence

DEVICE = 7
#: It answers each line when it has run it.
SHELL = 'while read -r line; do eval "$line"; echo; done'


class Node:
    def __init__(self, folder):
        self.folder = folder
        self.shells = []

    def offspring(self, volume="db"):
        site = Site(volume, "a", self.folder / "s", 3, "", bool, bool, print, self.folder)
        return Offspring(site, "command:server")

    def shell(self, line, **variables):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        shell = subprocess.Popen(
            ["/bin/sh", "-c", SHELL], cwd="/", env=variables, start_new_session=True, **pipes
        )
        self.shells.append(shell)
        tell(shell, line)
        return shell

    def used_among(self, process, devices):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/{process.pid}/cwd") == str(self.folder):
                return devices
        return set()


def tell(shell, line):
    shell.stdin.write(f"{line}\n".encode())
    shell.stdin.flush()
    shell.stdout.readline()


def await_next_tick():
    time.sleep(2 / os.sysconf("SC_CLK_TCK"))


@pytest.fixture
def node(tmp_path, monkeypatch):
    node = Node(tmp_path)
    monkeypatch.setattr(offspring, "_device_of", lambda _site: DEVICE)
    monkeypatch.setattr(offspring, "_used_among", node.used_among)
    yield node
    for shell in node.shells:
        os.killpg(shell.pid, signal.SIGKILL)
        shell.communicate()


def test_unmarked_server_is_found_although_it_opens_the_volume_late(node):
    found = node.offspring()
    found.expect()
    server = node.shell(":")
    found.expect_no_more()
    tell(server, f"cd {node.folder}")
    assert found.look() is Presence.ALIVE


def test_later_user_of_the_volume_is_not_taken_for_the_server(node):
    found = node.offspring()
    found.expect()
    found.expect_no_more()
    await_next_tick()
    node.shell(f"cd {node.folder}")
    assert found.look() is Presence.UNKNOWN


def test_worker_of_an_earlier_server_is_not_taken_for_the_server(node):
    earlier = node.shell(f"cd {node.folder}")
    await_next_tick()
    found = node.offspring()
    found.expect()
    tell(earlier, "sleep 60 &")
    assert found.look() is Presence.UNKNOWN


def test_server_without_an_open_file_is_still_known_after_a_rename(node):
    found = node.offspring()
    node.shell(":", **{VARIABLE: found.id})
    found.has_any()
    follow_rename(node.folder, "db", "renamed")
    assert node.offspring("renamed").has_any()


def test_descendant_without_the_variable_is_a_process_of_the_service(node):
    found = node.offspring()
    server = node.shell(":", **{VARIABLE: found.id})
    tell(server, f"cd {node.folder}; env -i sleep 60 & cd /; sleep 0.1")
    found.look()
    assert found.keeps_volume_open(with_unmarked=False)
