"""A Debian machine with systemd and udev under QEMU, for boots, shutdowns and logins.

`deploy/setup/build-systemd-guest.sh` builds it once into `.cache/`. Each run works on a throwaway
overlay of that disk. The guest has no network card. Commands reach a root shell on its second
serial port.

    with SystemdMachine.boot(folder, {"new": ROOT}) as guest:
        guest.install("new")
        guest.run("systemctl start repld")

`REPL_GUEST_SUITE=bookworm` selects Debian 12 (systemd 252) instead of Debian 13.
"""

import os
import re
import shlex
import shutil
import subprocess
import tarfile
import time
from contextlib import contextmanager

from tests.e2e.emulated import FAST_EMULATION, GuestFailed, connect_to_guest
from tests.support.daemon import ROOT
from tests.support.patience import PATIENCE

SUITE = os.environ.get("REPL_GUEST_SUITE", "trixie")
IMAGE = (ROOT / ".cache").resolve() / f"systemd-guest-{SUITE}"
BUILD_DEADLINE_S = 1800.0 * PATIENCE
#: For a command, a boot or a reboot. A quiet machine needs a tenth of it.
DEADLINE_S = 400.0 * PATIENCE
#: Two nodes and their voters on emulated processors miss the usual timeouts.
TIMEOUTS = """[timeouts]
peer_timeout_s = 20
connect_timeout_s = 20
worker_timeout_s = 60
disk_timeout_s = 60
"""
#: Kernel options that slow the guest's clock to about a third of the real pace: the kernel takes
#: its time stamp counter for faster than it is. Otherwise the mere polling of two nodes and their
#: voters can keep the emulated processors busy, and then etcd's answers come too late.
SLOW_CLOCK = ("tsc_early_khz=7000000", "tsc=reliable", "clocksource=tsc", "no_timer_check")
#: An empty disk for the test to use.
SPARE_DISK, SPARE_DISK_BYTES = "/dev/vda", 64 << 20
#: Where the units and rules of `deploy/` go, according to the manual.
INSTALLED = {
    "systemd/*.service": "etc/systemd/system",
    "systemd/*.target": "etc/systemd/system",
    "systemd/*.timer": "etc/systemd/system",
    "systemd/repl-generator": "etc/systemd/system-generators",
    "udev/*.rules": "etc/udev/rules.d",
}
SCRIPT = """#!/usr/bin/python3
import sys
sys.path.insert(0, "/opt/repl")
from {module} import entry
entry()
"""


def build_image():
    """Build the guest unless it is up to date."""
    script = ROOT / "deploy/setup/build-systemd-guest.sh"
    subprocess.run([script, IMAGE, SUITE], check=True, timeout=BUILD_DEADLINE_S)


def build_packages():
    """Build the Debian package in the guest's root. Return its folder, which has etcd's too."""
    build_image()
    script = ROOT / "deploy/setup/build-guest-package.sh"
    subprocess.run([script, IMAGE], check=True, timeout=BUILD_DEADLINE_S)
    return IMAGE / "packages"


class SystemdMachine:
    """A running guest."""

    def __init__(self, channel, console):
        self._channel = channel
        self._console = console
        self._received = b""
        self._commands = 0
        #: For one command.
        self.deadline_s = DEADLINE_S

    @classmethod
    @contextmanager
    def boot(cls, folder, trees, files=(), kernel_options=(), spare_bytes=SPARE_DISK_BYTES):
        """Boot a guest that can `install` each source tree of `trees` by its name.

        It can also `fetch` each folder of `files`.
        """
        build_image()
        _make_disks(folder, trees, files, spare_bytes)
        with (folder / "qemu.log").open("wb") as log:
            process = subprocess.Popen(
                _qemu_command(folder, kernel_options),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            with connect_to_guest(process, folder / "shell.sock", folder / "qemu.log") as channel:
                guest = cls(channel, folder / "console.log")
                guest._read_until(rb"up\n")
                yield guest
        finally:
            process.kill()
            process.wait()

    def install(self, name):
        """Install or upgrade the code and the units, as a package would. Restarts nothing."""
        self.run(
            f"""udevadm wait --timeout=120 --initialized=no /dev/vdb {SPARE_DISK}
            rm -rf /opt/repl
            tar -x -f /dev/vdb -C / --strip-components=1 --no-overwrite-dir {name}
            systemctl daemon-reload
            udevadm control --reload"""
        )

    def fetch(self, name):
        """Copy the folder of this name into /root."""
        self.run(
            f"""udevadm wait --timeout=120 --initialized=no /dev/vdb
            tar -x -f /dev/vdb -C /root {name}"""
        )

    def write(self, path, text):
        """Write a file, making its folder."""
        self.run(f"mkdir -p {os.path.dirname(path)}; printf %s {shlex.quote(text)} >{path}")

    def run(self, script):
        """Run a shell script that must succeed; return what it printed."""
        status, output = self.attempt(script)
        if status:
            raise GuestFailed(f"status {status} of\n{script}\n{output}")
        return output

    def attempt(self, script):
        """Run a shell script up to its first failure; return its status and what it printed."""
        self._commands += 1
        with self._console.with_name("commands.log").open("a") as log:
            print(time.strftime("%T"), script, file=log)
        end = f"end-of-command-{self._commands}"
        self._send(f"sh -ec {shlex.quote(script)} </dev/null >/run/said 2>&1")
        self._send(f"status=$?; cat /run/said; rm /run/said; echo {end} $status")
        output, found = self._read_until(rf"{end} (\d+)\n".encode())
        return int(found[1]), output.decode(errors="replace").strip()

    def reboot(self):
        """Reboot through systemd, and wait for multi-user.target."""
        self._send("systemctl reboot >/dev/null 2>&1; echo rebooting")
        self._read_until(rb"up\n")

    def _send(self, line):
        self._channel.settimeout(DEADLINE_S)
        self._channel.sendall(line.encode() + b"\n")

    def _read_until(self, pattern):
        ends = time.monotonic() + self.deadline_s
        while not (found := re.search(pattern, self._received)):
            try:
                self._channel.settimeout(max(ends - time.monotonic(), 0.001))
                part = self._channel.recv(1 << 16)
            except TimeoutError:
                part = b""
            if not part:
                console = self._console.read_text(errors="replace")[-6000:]
                raise GuestFailed(f"no answer from the guest after {self._received!r}\n{console}")
            self._received += part
        before, self._received = self._received[: found.start()], self._received[found.end() :]
        return before, found


def _make_disks(folder, trees, files, spare_bytes):
    overlay = ["qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", IMAGE / "root.img"]
    subprocess.run([*overlay, folder / "root.qcow2"], check=True)
    with (folder / "spare.img").open("wb") as spare:
        spare.truncate(spare_bytes)
    with tarfile.open(folder / "packages.tar", "w") as packages:
        for name, tree in trees.items():
            _lay_out(tree, folder / name)
            packages.add(folder / name, name)
        for each in files:
            packages.add(each, each.name)


def _lay_out(tree, package):
    """Put the files of a source tree where they belong in the guest."""
    for name in ("repl", "nbdserver"):
        compiled = shutil.ignore_patterns("__pycache__", "*.so")
        shutil.copytree(tree / name, package / "opt/repl" / name, ignore=compiled)
    # By the guest's Python, but on this processor: emulated it would take half a minute.
    libraries = IMAGE / "root/usr/lib/x86_64-linux-gnu"
    python = [libraries / "ld-linux-x86-64.so.2", "--library-path", libraries]
    python += [IMAGE / "root/usr/bin/python3", "-B", "-m", "compileall", "-q", "-s", package]
    python += ["-p", "/", "--invalidation-mode=unchecked-hash", package]
    subprocess.run(python, check=True, env={"PYTHONHOME": str(IMAGE / "root/usr")})
    programs = package / "usr/local/bin"
    programs.mkdir(parents=True)
    for name, module in (("repld", "repl.node.main"), ("replctl", "repl.cli.main")):
        (programs / name).write_text(SCRIPT.format(module=module))
        (programs / name).chmod(0o755)
    for pattern, place in INSTALLED.items():
        for file in (tree / "deploy").glob(pattern):
            (package / place).mkdir(parents=True, exist_ok=True)
            shutil.copy(file, package / place)


def _qemu_command(folder, kernel_options):
    # The kernel has NVMe and ext4 built in, so it needs no initramfs.
    kernel_line = "root=/dev/nvme0n1 rw console=ttyS0 quiet apparmor=0 audit=0 cryptomgr.notests"
    kernel_line += " ".join([" systemd.show_status=yes", *FAST_EMULATION, *kernel_options])
    command = ["qemu-system-x86_64", "-machine", "q35", "-accel", "tcg", "-cpu", "Westmere"]
    # One processor nearly doubles the tests' time and makes commands time out. With two, the
    # kernel has been seen to panic on an int3 of its own code patching that was gone from memory.
    command += ["-smp", "2", "-m", "1536", "-nodefaults", "-no-user-config", "-display", "none"]
    command += ["-kernel", IMAGE / "vmlinuz", "-append", kernel_line]
    command += ["-drive", f"file={folder}/root.qcow2,if=none,id=root,cache=unsafe"]
    command += ["-device", "nvme,drive=root,serial=root"]
    command += ["-drive", f"file={folder}/spare.img,format=raw,if=virtio,cache=unsafe"]
    command += ["-drive", f"file={folder}/packages.tar,format=raw,if=virtio,readonly=on"]
    command += ["-serial", f"file:{folder}/console.log"]
    command += ["-serial", f"unix:{folder}/shell.sock,server=on,wait=off"]
    return command
