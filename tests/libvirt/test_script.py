"""The script that libvirt runs passes three operations to `replctl`, and fails for no other."""

import shutil
import subprocess

import pytest

from tests.support.daemon import ROOT


@pytest.fixture
def call(tmp_path):
    """Call the installed script. The `replctl` on its PATH prints its arguments, and refuses."""
    script = tmp_path / "libvirt/hooks/qemu.d/repl"
    script.parent.mkdir(parents=True)
    shutil.copy(ROOT / "deploy/libvirt/repl", script)
    (tmp_path / "replctl").write_text('#!/bin/sh\necho "$@"\nexit 5\n')
    (tmp_path / "replctl").chmod(0o755)

    def call(operation, name="repl"):
        program = script.rename(script.with_name(name))
        command = [program, "--json $(guest)", operation, "begin", "-"]
        done = subprocess.run(command, env={"PATH": tmp_path}, capture_output=True, text=True)
        return done.returncode, done.stdout.strip()

    return call


@pytest.mark.parametrize("operation", ["migrate", "prepare", "release"])
def test_replctl_decides_and_never_gets_the_guests_name(call, operation, tmp_path):
    assert call(operation) == (5, f"guest hook {operation} --definitions {tmp_path}/libvirt/qemu")


@pytest.mark.parametrize(
    "operation", ["start", "started", "stopped", "restore", "reconnect", "new"]
)
def test_other_operations_succeed_and_print_nothing(call, operation):
    assert call(operation) == (0, "")


def test_copy_that_dpkg_has_left_does_nothing(call):
    assert call("prepare", "repl.dpkg-old") == (0, "")


def test_guests_start_after_the_package_is_removed(call, tmp_path):
    (tmp_path / "replctl").unlink()
    assert call("prepare") == (0, "")
