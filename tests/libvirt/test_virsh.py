"""The token of a starting guest reaches libvirt after the hook has returned."""

import os

import pytest

from repl.attach.host.processes import ProcessId
from repl.libvirt.domain import read_domain
from repl.libvirt.virsh import set_token_soon
from tests.libvirt.domains import UUID, domain_xml
from tests.support.daemon import wait_for


@pytest.fixture
def attempts(tmp_path, monkeypatch):
    """Run the background process to its end with a script as `virsh`. Return its calls."""

    def attempts(script):
        programs = {
            "virsh": f'cd {tmp_path}; echo "$@" >>calls; echo $PPID >new; mv new pid; {script}',
            "sleep": "",
        }
        for name, text in programs.items():
            (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
            (tmp_path / name).chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
        (tmp_path / "token").write_text("abc")
        set_token_soon(read_domain(domain_xml()), "abc", tmp_path / "token")
        pid = wait_for(lambda: int((tmp_path / "pid").read_text()), what="virsh is called")
        wait_for(lambda: not ProcessId.of(pid).alive, what="the background process ends")
        return (tmp_path / "calls").read_text().splitlines()

    return attempts


def test_only_the_running_guest_gets_the_token(attempts):
    (call,) = attempts("true")
    assert f"metadata --domain {UUID} --live " in call
    assert call.endswith("<token>abc</token>")


def test_call_is_repeated_while_libvirt_refuses(attempts):
    assert len(attempts("[ $(wc -l <calls) = 3 ]")) == 3


def test_token_of_a_failed_start_is_not_given_to_the_next_one(attempts):
    assert len(attempts("echo next >token; false")) == 1
