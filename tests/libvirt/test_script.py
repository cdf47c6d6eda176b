"""The script that libvirt runs passes three operations to `replctl`, and fails for no other."""

import shutil
import subprocess

import pytest

from tests.support.daemon import ROOT

REFUSING = '#!/bin/sh\n[ "$1" = --version ] && exit 0\necho "$@"\nexit 5\n'
#: AppArmor's refusal, or a Python that an upgrade has removed; and a library that is missing.
BROKEN = ("#!/nonexistent/python\n", "#!/bin/sh\nexit 1\n")


def guest_with(disk):
    return f"<domain><devices><disk><source dev='{disk}'/></disk></devices></domain>\n"


@pytest.fixture
def call(tmp_path):
    """Call the installed script. The `replctl` on its PATH prints its arguments, and refuses."""
    script = tmp_path / "libvirt/hooks/qemu.d/repl"
    script.parent.mkdir(parents=True)
    shutil.copy(ROOT / "deploy/libvirt/repl", script)
    (tmp_path / "replctl").write_text(REFUSING)
    (tmp_path / "replctl").chmod(0o755)

    def call(operation, name="repl", xml=""):
        program = script.rename(script.with_name(name))
        command = [program, "--json $(guest)", operation, "begin", "-"]
        environment = {"PATH": tmp_path}
        done = subprocess.run(command, env=environment, input=xml, capture_output=True, text=True)
        return done.returncode, done.stdout.strip()

    (tmp_path / "cat").symlink_to(shutil.which("cat"))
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


def test_replctl_gets_the_xml_unchanged(call, tmp_path):
    (tmp_path / "replctl").write_text("#!/bin/sh\nexec cat\n")
    xml = guest_with("/srv/a\\n %s $HOME *\n\n  b")
    assert call("migrate", xml=xml) == (0, xml.strip())


@pytest.mark.parametrize("program", BROKEN)
@pytest.mark.parametrize("operation", ["migrate", "prepare"])
def test_other_guests_start_although_replctl_cannot_run(call, tmp_path, program, operation):
    (tmp_path / "replctl").write_text(program)
    assert call(operation, xml=guest_with("/dev/vg/web")) == (0, "")


@pytest.mark.parametrize("program", BROKEN)
def test_a_guest_with_a_volume_does_not_start_if_replctl_cannot_run(call, tmp_path, program):
    (tmp_path / "replctl").write_text(program)
    status, _output = call("prepare", xml=guest_with("/run/repl/devices/web"))
    assert status
