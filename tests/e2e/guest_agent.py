"""The emulated machine's only program: it boots the guest and then runs the test's commands.

It runs as process 1, from the initramfs that `guest_image.py` packs. `emulated.py` is the host's
side. Commands and results are JSON lines on the second serial port; the kernel logs to the first.
The guest has only the standard library, `repl.attach`, and the programs that the image names.
"""

from __future__ import annotations

import ctypes
import fcntl
import hashlib
import json
import os
import socket
import struct
import subprocess
import sys
import termios
import threading
import time
import traceback
import tty
from collections.abc import Callable
from pathlib import Path
from typing import Any

PORT = "/dev/ttyS1"
ADDRESS, NETMASK = "10.0.2.15", "255.255.255.0"
SYS_FINIT_MODULE = 313
SIOCGIFFLAGS, SIOCSIFFLAGS, SIOCSIFADDR, SIOCSIFNETMASK = 0x8913, 0x8914, 0x8916, 0x891C
IFF_UP = 1
MNT_READ_ONLY_OF_LOG = 3  # syslog(2): read everything that is in the kernel's log
LOG_BYTES = 1 << 20
POWER_OFF = 0x4321FEDC

libc = ctypes.CDLL(None, use_errno=True)


def checked(result: int) -> int:
    """Raise OSError for a failed call of the C library."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


# Boot.


def boot() -> None:
    for kind, where in (("devtmpfs", "/dev"), ("proc", "/proc"), ("sysfs", "/sys")):
        mount("none", where, kind)
    mount("none", "/run", "tmpfs")
    for module in Path("/modules/order").read_text().split():
        insert_module(f"/modules/{module}.ko")
    set_up("lo")
    set_up("eth0", ADDRESS)


def mount(source: str, where: str, kind: str) -> None:
    os.makedirs(where, exist_ok=True)
    checked(libc.mount(source.encode(), where.encode(), kind.encode(), 0, b""))


def unmount(where: str) -> None:
    checked(libc.umount2(where.encode(), 0))


def insert_module(path: str) -> None:
    with open(path, "rb") as file:
        checked(libc.syscall(SYS_FINIT_MODULE, file.fileno(), b"", 0))


def set_up(interface: str, own_address: str = "") -> None:
    """Give the network card its address. Without a route, only the host is to be reached."""
    name = interface.encode().ljust(16, b"\0")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        if own_address:
            for request, value in ((SIOCSIFADDR, own_address), (SIOCSIFNETMASK, NETMASK)):
                address = struct.pack("=HH4s8x", socket.AF_INET, 0, socket.inet_aton(value))
                fcntl.ioctl(any_socket, request, name + address)
        (flags,) = struct.unpack_from(
            "=H", fcntl.ioctl(any_socket, SIOCGIFFLAGS, name + bytes(16)), 16
        )
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, name + struct.pack("=H14x", flags | IFF_UP))


# What the test may ask.


class Writer:
    """Writes and fsyncs one file after another, and records those that were synced."""

    def __init__(self, folder: str, file_bytes: int, rest_s: float) -> None:
        self._folder = Path(folder)
        self._rest_s = rest_s
        self._file_bytes = file_bytes
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.synced = 0
        self.error = ""
        #: The longest time from one synced file to the next, by the guest's clock.
        self.longest_s = 0.0

    def start(self) -> None:
        self._thread.start()

    def _run(self) -> None:
        last_s = time.monotonic()
        try:
            while not self._stop.wait(self._rest_s):
                write_synced(self._folder / f"{self.synced:06d}", self.content(self.synced))
                now_s = time.monotonic()
                self.longest_s, last_s = max(self.longest_s, now_s - last_s), now_s
                self.synced += 1
        except OSError as error:
            self.error = f"file {self.synced}: {error}"

    def stop_soon(self) -> None:
        self._stop.set()

    def stop(self) -> None:
        self._stop.set()
        self._thread.join()

    def content(self, number: int) -> bytes:
        block = hashlib.sha256(number.to_bytes(8, "big")).digest()
        return block * (self._file_bytes // len(block))


def write_synced(path: Path, content: bytes) -> None:
    with path.open("wb", buffering=0) as file:
        file.write(content)
        os.fsync(file.fileno())


def damaged_files(folder: str, writer: Writer, synced: int) -> list[str]:
    wrong = []
    for number in range(synced):
        path = Path(folder) / f"{number:06d}"
        if not path.exists():
            wrong.append(f"{path} is missing")
        elif path.read_bytes() != writer.content(number):
            wrong.append(f"{path} differs")
    return wrong


class Agent:
    """The commands, by name. Each result must be serializable as JSON."""

    def __init__(self) -> None:
        self._writer: Writer | None = None
        self._driver: Any = None
        self._opened = -1

    def run(self, *command: str) -> str:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
        )
        if done.returncode != 0:
            raise OSError(f"{command} exited with {done.returncode}: {done.stdout}{done.stderr}")
        return done.stdout

    def available(self) -> list[Any]:
        from repl.attach import kernel_nbd

        return list(kernel_nbd.available())

    def attach(self, addresses: list[str], export: str, options: dict[str, int]) -> str:
        from repl.attach import kernel_nbd

        return str(kernel_nbd.attach(addresses, export, **options))

    def detach(self, device: str, force: bool = False) -> None:
        from repl.attach import kernel_nbd

        kernel_nbd.detach(Path(device), force=force)

    def resume(self, device: str) -> None:
        from repl.attach import kernel_nbd

        kernel_nbd.resume(Path(device))

    def attach_guarded(self, address: str, export: str) -> str:
        from repl.attach.drivers.kernel import KernelDriver

        self._driver = KernelDriver()
        return str(self._driver.attach(address, export))

    def permit(self, reason: str) -> None:
        """Set the reason to reject new connections of the monitored device; "" permits them."""
        self._driver.permit = lambda: reason

    def cut_off_guarded(self, device: str) -> None:
        self._driver.force_detach(Path(device))

    def owns_guarded(self, device: str) -> bool:
        owns: bool = self._driver.owns(Path(device))
        return owns

    def detach_guarded(self, device: str) -> None:
        self._driver.detach(Path(device))

    def cancel_guarded(self, device: str) -> bool:
        is_kept: bool = self._driver.cancel_detach(Path(device))
        return is_kept

    def start_enlarging_guarded(self, device: str, size_bytes: int) -> None:
        arguments = (Path(device), size_bytes)
        threading.Thread(target=self._driver.enlarge, args=arguments, daemon=True).start()

    def resize_at_once(self, device: str, size_bytes: int, dead_conn_timeout_s: int) -> None:
        """Send the kernel's resize without first waiting for the device's requests."""
        from repl.attach.drivers import nbd_control

        index = nbd_control.device_index(Path(device))
        backend = self.read(f"/sys/block/nbd{index}/backend").strip()
        with nbd_control.open_control() as control:
            control.resize(index, backend, size_bytes, dead_conn_timeout_s)

    def open_device(self, device: str) -> None:
        self._opened = os.open(device, os.O_WRONLY)

    def write_device(self, text: str, count: int) -> None:
        """Write to the opened device; it stays in the cache."""
        os.write(self._opened, text.encode() * count)

    def close_device(self) -> None:
        os.close(self._opened)

    def kill(self, pid: int, number: int) -> None:
        os.kill(pid, number)

    def read(self, path: str) -> str:
        return Path(path).read_text(errors="replace")

    def write(self, path: str, text: str) -> None:
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        Path(path).write_text(text)

    def join_network(self, host_name: str, interface: str, address: str) -> None:
        socket.sethostname(host_name)
        set_up(interface, address)

    def exists(self, path: str) -> bool:
        return Path(path).exists()

    def mount(self, device: str, where: str, kind: str) -> None:
        mount(device, where, kind)

    def unmount(self, where: str) -> None:
        unmount(where)

    def start_writing(self, folder: str, file_bytes: int, rest_s: float = 0.0) -> None:
        self._writer = Writer(folder, file_bytes, rest_s)
        self._writer.start()

    def written(self) -> list[Any]:
        """How many files are synced, and the writer's error if it has one."""
        assert self._writer is not None
        return [self._writer.synced, self._writer.error]

    def take_longest_pause(self) -> float:
        """Return the writer's longest wait in seconds since the last call."""
        assert self._writer is not None
        longest_s, self._writer.longest_s = self._writer.longest_s, 0.0
        return longest_s

    def stop_writing_soon(self) -> None:
        """Have the writer stop after this file, which may be waiting for the server."""
        assert self._writer is not None
        self._writer.stop_soon()

    def stop_writing(self) -> list[Any]:
        assert self._writer is not None
        self._writer.stop()
        return self.written()

    def damaged(self, folder: str) -> list[str]:
        """Compare every synced file with what was written; return those that differ."""
        assert self._writer is not None
        return damaged_files(folder, self._writer, self._writer.synced)

    def damaged_of_another(self, folder: str, file_bytes: int, synced: int) -> list[str]:
        """Do as `damaged`, for the files that the writer of another guest has synced."""
        return damaged_files(folder, Writer(folder, file_bytes, 0.0), synced)

    def kernel_log(self) -> str:
        buffer = ctypes.create_string_buffer(LOG_BYTES)
        length = checked(libc.klogctl(MNT_READ_ONLY_OF_LOG, buffer, LOG_BYTES))
        return buffer.raw[:length].decode(errors="replace")


def answer(agent: Agent, line: bytes) -> dict[str, Any]:
    try:
        question = json.loads(line)
        method: Callable[..., Any] = getattr(agent, question["ask"])
        return {"answer": method(*question["with"])}
    except Exception as error:  # the test decides what a failure means
        kind = getattr(error, "code", type(error).__name__)
        words = f"{kind}: {error} {getattr(error, 'why', '')}"
        return {"error": words, "trace": traceback.format_exc()}


def main() -> None:
    boot()
    descriptor = os.open(PORT, os.O_RDWR | os.O_NOCTTY)
    tty.setraw(descriptor, termios.TCSANOW)
    agent = Agent()
    with open(descriptor, "rb+", buffering=0) as port:
        port.write(b'{"answer": "up"}\n')
        line = b""
        while True:
            part = port.read(4096)
            line += part
            while b"\n" in line:
                question, _, line = line.partition(b"\n")
                port.write(json.dumps(answer(agent, question)).encode() + b"\n")


if __name__ == "__main__":
    try:
        main()
    finally:
        traceback.print_exc()
        sys.stderr.flush()
        libc.reboot(POWER_OFF)
