"""PostgreSQL under pgbench: on a volume that `replctl mount` has mounted, and on the bare disk."""

from __future__ import annotations

import contextlib
import math
import os
import re
import shutil
import statistics
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from bench.contender import Contender, Kind, Place, Served
from bench.copies import first_difference
from bench.fio import Measured
from bench.processes import ContenderBroke, running

PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin/pgbench"), default=Path()).parent
USER = "nobody"
CLIENTS, SCALE = 4, 10


class BareFilesystem(Contender):
    """The filesystem that holds the other contenders' backings."""

    key, title, kind, replicated = "bare", "the bare filesystem", Kind.PEER, False

    def missing(self) -> str:
        return ""

    def version(self) -> str:
        return "no volume"

    def serve(self, place: Place) -> contextlib.AbstractContextManager[Served]:
        return contextlib.nullcontext(Served("", ()))


def missing() -> str:
    """Return why PostgreSQL cannot be measured here, or nothing."""
    if os.geteuid() != 0:
        return "mounting a volume needs root"
    return "" if (PROGRAMS / "initdb").exists() else "not installed: Debian's package postgresql"


@contextlib.contextmanager
def running_on(served: Served, folder: Path) -> Iterator[Served]:
    """Run a database with pgbench's tables on the contender. The `uri` is its socket's folder."""
    mount, sockets = folder / "mount", folder / "sockets"
    folder.parent.chmod(0o711)
    mount.mkdir()
    with contextlib.ExitStack() as stack:
        for node in served.nodes[:1]:
            node.ctl_ok("mount", "r0", str(mount), "--mkfs", "ext4")
            stack.callback(node.ctl_ok, "umount", str(mount))
        data = mount / "data"
        for path in (data, sockets):
            path.mkdir(0o700)
            shutil.chown(path, USER)
        _run("initdb", "--no-sync", data)
        server = _command("postgres", "-D", data, "-k", sockets, "-c", "listen_addresses=")
        log = folder / "postgres.log"
        with running(server, log, lambda: "ready to accept" in log.read_text(), cwd=folder):
            _run("pgbench", "-h", sockets, "--initialize", f"--scale={SCALE}", "postgres")
            yield replace(served, uri=str(sockets))
            _run("pg_ctl", "stop", "-D", data, "--mode=fast")
    if served.copies and (offset := first_difference(*served.copies)) is not None:
        raise ContenderBroke(f"the replicas differ at {offset}")


def measure(served: Served, runtime_s: float) -> Measured:
    """Run pgbench; an operation is a transaction."""
    load = (f"--client={CLIENTS}", f"--time={math.ceil(runtime_s)}", "--no-vacuum", "postgres")
    printed = _run("pgbench", "-h", served.uri, "--log", f"--log-prefix={served.uri}/log", *load)
    (log,) = Path(served.uri).glob("log.*")
    times_us = [float(line.split()[2]) for line in log.read_text().splitlines()]
    log.unlink()
    (per_s,) = map(float, re.findall(r"^tps = ([\d.]+)", printed, re.MULTILINE))
    cuts = statistics.quantiles(times_us, n=1000)
    latencies = (cuts[499], cuts[989], cuts[998], max(times_us))
    return Measured(len(times_us), len(times_us) / per_s, per_s, 0.0, *latencies, 0.0)


def _command(program: str, *arguments: object) -> list[str]:
    as_user = ("setpriv", f"--reuid={USER}", "--regid=nogroup", "--clear-groups")
    return [*as_user, "env", "LC_ALL=C", str(PROGRAMS / program), *map(str, arguments)]


def _run(program: str, *arguments: object) -> str:
    command = _command(program, *arguments)
    done = subprocess.run(command, capture_output=True, text=True, cwd="/", timeout=300)
    if done.returncode != 0:
        raise ContenderBroke(f"{program} failed: {done.stderr[-600:].strip()}")
    return done.stdout
