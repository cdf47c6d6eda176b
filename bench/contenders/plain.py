"""Other projects' NBD servers over a plain file: nbdkit and qemu-nbd."""

from __future__ import annotations

import abc
import contextlib
from collections.abc import Iterator
from pathlib import Path

from bench.contender import Contender, Kind, Place, Served
from bench.contenders.qemu import fastest_aio, first_line
from bench.processes import accepts, missing_command, running


class PlainServer(Contender):
    """One program that serves one file on a Unix socket."""

    kind = Kind.PEER
    replicated = False
    program: str

    def missing(self) -> str:
        return missing_command(self.program)

    def version(self) -> str:
        return first_line([self.program, "--version"])

    @abc.abstractmethod
    def command(self, place: Place, backing: Path, socket: Path) -> list[str]:
        """Return how to serve `backing` on `socket`, in the foreground."""

    @contextlib.contextmanager
    def serve(self, place: Place) -> Iterator[Served]:
        backing, socket = place.backing("plain"), place.folder / "nbd.sock"
        command = self.command(place, backing, socket)
        with running(command, place.folder / "server.log", lambda: accepts(socket)) as group:
            yield Served(f"nbd+unix:///?socket={socket}", (group,), (), (backing,))


class Nbdkit(PlainServer):
    key, title, program = "nbdkit", "nbdkit file", "nbdkit"

    def command(self, place: Place, backing: Path, socket: Path) -> list[str]:
        return [self.program, "--foreground", "--unix", str(socket), "file", str(backing)]


class QemuNbd(PlainServer):
    key = "qemu-nbd"
    title = "qemu-nbd"
    program = "qemu-nbd"

    def command(self, place: Place, backing: Path, socket: Path) -> list[str]:
        cache = "writeback" if place.is_cached else "none"
        return [
            *(self.program, "--persistent", "--shared=0", "--format=raw", f"--cache={cache}"),
            *(f"--aio={fastest_aio()}", f"--socket={socket}", str(backing)),
        ]
