"""A whole emulated machine with a kernel of its own, for what this machine's kernel may lack.

QEMU without KVM: needs no rights and boots in seconds. The guest reaches this machine's loopback
as 10.0.2.2 and, having no route, nothing else. Its second serial port is the channel to the agent
that does what the test asks (`guest_agent.py`); its kernel's log goes to a file.

    with EmulatedMachine.boot(folder) as guest:
        device = guest.ask("attach", [f"{HOST}:{port}"], "r0", {})
"""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.e2e import guest_image
from tests.support.patience import PATIENCE

HOST = "10.0.2.2"
MEMORY_MIB = 256
#: Kernel options. With random addresses, QEMU translates a program's code anew at each start.
FAST_EMULATION = ("mitigations=off", "norandmaps")
BOOT_DEADLINE_S = 120.0 * PATIENCE
ANSWER_DEADLINE_S = 120.0 * PATIENCE
LOG_TAIL_LINES = 60


class GuestFailed(AssertionError):
    """The guest could not do what it was asked, or says nothing any more."""


class AgentChannel:
    """The connection to a guest's agent, and the logs of its console and its QEMU."""

    def __init__(self, channel: socket.socket, log: Path, qemu_log: Path) -> None:
        self._channel = channel
        self._log = log
        self._qemu_log = qemu_log
        self._received = b""

    def ask(self, question: str, *arguments: Any, deadline_s: float = ANSWER_DEADLINE_S) -> Any:
        """Have the agent do something and return its answer. Raises GuestFailed."""
        line = json.dumps({"ask": question, "with": arguments})
        self._channel.settimeout(deadline_s)
        self._channel.sendall(line.encode() + b"\n")
        return self._answer(deadline_s)

    def log_tail(self) -> str:
        """Return the end of what the guest's kernel and programs said."""
        text = self._log.read_text(errors="replace") if self._log.exists() else ""
        tail = "\n".join(text.splitlines()[-LOG_TAIL_LINES:])
        said = self._qemu_log.read_text(errors="replace")
        return f"--- end of the guest's console\n{tail}\n{said}---"

    def _answer(self, deadline_s: float) -> Any:
        ends = time.monotonic() + deadline_s
        while b"\n" not in self._received:
            try:
                self._channel.settimeout(max(ends - time.monotonic(), 0.001))
                part = self._channel.recv(1 << 16)
            except TimeoutError:
                raise GuestFailed(f"no answer within {deadline_s:g} s\n{self.log_tail()}") from None
            if not part:
                raise GuestFailed(f"the guest is gone\n{self.log_tail()}")
            self._received += part
        line, _, self._received = self._received.partition(b"\n")
        answer = json.loads(line)
        if "error" in answer:
            raise GuestFailed(f"{answer['error']}\n{answer['trace']}")
        return answer["answer"]


class EmulatedMachine(AgentChannel):
    """A running guest."""

    def __init__(self, process: subprocess.Popen[bytes], folder: Path) -> None:
        self._process = process
        self._folder = folder
        channel = connect_to_guest(process, folder / "agent.sock", folder / "qemu.log")
        super().__init__(channel, folder / "console.log", folder / "qemu.log")

    @classmethod
    @contextmanager
    def boot(
        cls,
        folder: Path,
        options: Sequence[str] = (),
        additions: guest_image.Additions = guest_image.NO_ADDITIONS,
        popen: Callable[..., subprocess.Popen[bytes]] = subprocess.Popen,
        linux: str = guest_image.DEFAULT_LINUX,
    ) -> Iterator[EmulatedMachine]:
        """Boot a guest whose files lie in `folder`, and end it when the block is left.

        `options` are further arguments of QEMU, and `popen` starts it. With `-incoming`, the guest
        does not boot, and answers only after a migration has brought it here. `linux` is a key of
        `guest_image.SUITES`.
        """
        folder.mkdir(exist_ok=True)
        kernel = guest_image.kernel(linux)
        guest_image.build(folder / "initramfs", linux, additions)
        with (folder / "qemu.log").open("wb") as said:
            process = popen(
                [*_command(kernel, folder), *options],
                stdin=subprocess.DEVNULL,
                stdout=said,
                stderr=said,
            )
        try:
            guest = cls(process, folder)
            with guest._channel:
                if "-incoming" not in options:
                    assert guest._answer(BOOT_DEADLINE_S) == "up"
                try:
                    yield guest
                except BaseException:
                    print(guest.log_tail())
                    raise
        finally:
            process.kill()
            process.wait()

    def monitor(self, command: str, **arguments: Any) -> Any:
        """Run a QMP command of QEMU, and return its result. Raises GuestFailed."""
        port, said = self._folder / "qmp.sock", self._folder / "qemu.log"
        with connect_to_guest(self._process, port, said) as channel, channel.makefile("rw") as qmp:
            channel.settimeout(ANSWER_DEADLINE_S)
            for name, values in (("qmp_capabilities", {}), (command, arguments)):
                print(json.dumps({"execute": name, "arguments": values}), file=qmp, flush=True)
                replies = (each for each in map(json.loads, qmp) if {"return", "error"} & set(each))
                reply = next(replies, {"error": "QEMU is gone"})
                if "error" in reply:
                    raise GuestFailed(f"{name}: {reply['error']}\n{self.log_tail()}")
        return reply["return"]


def kernel_line() -> str:
    """Return the command line of the guest's kernel."""
    # What does not name a module's parameter goes to the first process, `=` into its environment.
    variables = [f"{name}={value}" for name, value in guest_image.environment().items()]
    return " ".join(["console=ttyS0", "quiet", "panic=-1", *FAST_EMULATION, *variables])


def _command(kernel: Path, folder: Path) -> list[str]:
    image, log, port = folder / "initramfs", folder / "console.log", folder / "agent.sock"
    qemu = shutil.which("qemu-system-x86_64")
    if qemu is None:
        raise FileNotFoundError("qemu-system-x86_64 is not installed here: make setup")
    command = [qemu, "-machine", "q35", "-accel", "tcg", "-cpu", "max", "-m", str(MEMORY_MIB)]
    command += ["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"]
    command += ["-kernel", str(kernel), "-initrd", str(image), "-append", kernel_line()]
    command += ["-serial", f"file:{log}", "-serial", f"unix:{port},server=on,wait=off"]
    command += ["-qmp", f"unix:{folder}/qmp.sock,server=on,wait=off"]
    command += ["-netdev", "user,id=host,ipv6=off"]
    command += ["-device", "virtio-net-pci,netdev=host,romfile="]
    return command


def connect_to_guest(process: subprocess.Popen[bytes], port: Path, said: Path) -> socket.socket:
    ends = time.monotonic() + BOOT_DEADLINE_S
    channel = socket.socket(socket.AF_UNIX)
    while True:
        with suppress(FileNotFoundError, ConnectionRefusedError):
            channel.connect(str(port))
            return channel
        if process.poll() is not None or time.monotonic() > ends:
            channel.close()
            raise GuestFailed(f"qemu did not start:\n{said.read_text(errors='replace')}")
        time.sleep(0.02)
