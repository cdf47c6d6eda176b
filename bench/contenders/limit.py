"""The C baseline, `bench/limit.c`: a program that does the same I/O and nothing else."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench.contender import Contender, Kind, Place, Served
from bench.contenders.ours import Tls
from bench.processes import ContenderBroke, missing_command, running
from repl.system.tls.files import TlsFiles
from tests.support.certificates import issue, make_authority
from tests.support.daemon import PORTS, ROOT

SOURCE = ROOT / "bench/limit.c"
TLS_SOURCE = ROOT / "bench/limit_tls.c"
TLS_HEADER = ROOT / "bench/limit_tls.h"
OPENSSL = ("-lssl", "-lcrypto")
#: The name in the certificate that both nodes show.
NODE = "baseline"
BUILD_FOLDER = ROOT / "build/bench"
COMPILE = ("gcc", "-O2", "-Wall", "-Wextra", "-Werror")
#: The program's options that each add the cost of one of our rules.
COSTS = (
    "receipts",
    "checksums",
    "kernel-thread",
    "periodic-sync",
    "stream-syncs",
    "checks",
    "structured",
)
#: The same, and the pauses in which our core runs in Python.
COSTS_WITH_CORE = (*COSTS, "core-turns")


@functools.cache
def missing_openssl() -> str:
    """Return why gcc cannot build a program with OpenSSL, or nothing."""
    probe = b"#include <openssl/ssl.h>\nint main(void) { return !TLS_method(); }\n"
    with tempfile.TemporaryDirectory() as folder:
        command = [*COMPILE, "-o", f"{folder}/probe", "-x", "c", "-", *OPENSSL]
        done = subprocess.run(command, input=probe, capture_output=True, check=False)
    return "not installed: OpenSSL's headers and library (libssl-dev)" if done.returncode else ""


def compiled(*, has_tls: bool = False) -> Path:
    """Compile the program unless this very source is compiled already; return its path."""
    files = (SOURCE, TLS_SOURCE) if has_tls else (SOURCE,)
    source = b"".join(file.read_bytes() for file in (*files, TLS_HEADER))
    program = BUILD_FOLDER / f"limit-{hashlib.sha256(source).hexdigest()[:12]}"
    if not program.exists():
        BUILD_FOLDER.mkdir(parents=True, exist_ok=True)
        # Under another name first: a program of this name is a whole one.
        half = program.with_suffix(".half")
        done = subprocess.run(
            [*COMPILE, "-o", str(half), *map(str, files), *(OPENSSL if has_tls else ())],
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode != 0:
            raise ContenderBroke(f"{SOURCE} does not compile:\n{done.stderr}")
        half.rename(program)
    return program


def tls_files(place: Place) -> TlsFiles:
    """Return the files of a baseline that runs there with TLS."""
    names = (f"{NODE}.crt", f"{NODE}.key", "ca.crt")
    return TlsFiles(*(str(place.folder / name) for name in names))


class Limit(Contender):
    """On one node, or with a second one that writes the same. `costs` names options.

    With `Tls.EVERYWHERE`, the URI is `HOST:PORT`. TLS begins there before NBD, as for a holder, so
    fio cannot connect.
    """

    def __init__(
        self,
        key: str,
        title: str,
        *,
        replicated: bool,
        costs: tuple[str, ...] = (),
        tls: Tls = Tls.NOWHERE,
    ) -> None:
        self.kind = Kind.LIMIT_WITH_COSTS if costs else Kind.LIMIT
        self._costs = costs
        self._tls = tls
        self._has_tls = tls is not Tls.NOWHERE
        self.key = key
        self.title = title
        self.replicated = replicated

    def missing(self) -> str:
        return missing_command("gcc") or (missing_openssl() if self._has_tls else "")

    def version(self) -> str:
        return compiled(has_tls=self._has_tls).name

    @contextlib.contextmanager
    def serve(self, place: Place) -> Iterator[Served]:
        with contextlib.ExitStack() as stack:
            if self._has_tls:
                issue(make_authority(place.folder, days_left=2), NODE, days=1)
            source = place.backing("primary")
            listener, uri = self._listener(place)
            command = ["primary", *listener, "--file", str(source)]
            copies: tuple[Path, ...] = (source,)
            secondary: tuple[int, ...] = ()
            if self.replicated:
                target, port = place.backing("secondary"), PORTS.take()
                listening = ["secondary", "--listen", str(port), "--file", str(target)]
                secondary = (self._run(stack, place, listening),)
                command += ["--peer", str(stack.enter_context(place.link(port)))]
                copies += (target,)
            primary = self._run(stack, place, command)
            yield Served(uri, (primary,), secondary, copies)

    def _listener(self, place: Place) -> tuple[list[str], str]:
        """Return the option that says where the primary listens, and its URI."""
        if self._tls is Tls.EVERYWHERE:
            port = PORTS.take()
            return ["--listen", str(port)], f"127.0.0.1:{port}"
        socket = place.folder / "nbd.sock"
        return ["--socket", str(socket)], f"nbd+unix:///?socket={socket}"

    def _run(self, stack: contextlib.ExitStack, place: Place, command: list[str]) -> int:
        log = place.folder / f"{command[0]}.log"
        program = compiled(has_tls=self._has_tls)
        whole = [str(program), *command, *([] if place.is_cached else ["--direct"])]
        whole += [f"--{cost}" for cost in self._costs]
        if self._has_tls:
            files = tls_files(place)
            whole += ["--tls", files.certificate, files.key]
        return stack.enter_context(running(whole, log, lambda: "ready" in log.read_text()))
