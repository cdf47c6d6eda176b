"""`python -m tests.support.seeding FOLDER ARGUMENTS...`: a `repld` that halts in a clone.

A step is a call by which a worker builds a seed or makes a replica of one, and each step that
`stepping` knows in the supervisor. `stepping.arm` chooses the one after which its process stops.
If `FOLDER/hangs` has the name of a worker's step, that step hangs instead, and is soon given up.
While `FOLDER/waits` has such a name, that step waits, and writes it into `FOLDER/waiting`.
"""

import functools
import os
import sys
import threading
import time
from pathlib import Path

from repl.system.spawn import own_program
from tests.support import stepping
from tests.support.nodes import ClusterNode

_FOLDER = "REPL_TEST_SEEDING"


def let_halt(node: ClusterNode) -> None:
    """Make this the node's daemon from its next start on."""
    words = ["-m", "tests.support.seeding", str(node.folder), "--config", str(node.config_path)]
    node.repld_command = lambda: [sys.executable, *words]


def _names(path: Path, step: str) -> bool:
    try:
        return path.read_text() == step
    except FileNotFoundError:
        return False


def _run_worker(folder: Path) -> int:
    from repl.disk.replica import seed
    from repl.disk.replica.snapshots import seeding
    from repl.node.worker import seeds
    from repl.node.worker.main import main

    def counted(call):
        @functools.wraps(call)
        def step(*arguments, **options):
            if _names(folder / "hangs", call.__name__):
                seeds.HANG_S = 1
                threading.Event().wait()
            while _names(folder / "waits", call.__name__):
                (folder / "waiting").write_text(call.__name__)
                time.sleep(0.05)
            result = call(*arguments, **options)
            if result is not None or call.__name__ == "finish":
                stepping.count(folder, call.__name__)
            return result

        return step

    for owner, names in (
        (seed, ("begin", "install")),
        (seed.Seed, ("finish",)),
        (seeding, ("share", "restore", "copy")),
    ):
        for name in names:
            setattr(owner, name, counted(getattr(owner, name)))
    return main()


def _run_daemon(folder: str, arguments: list[str]) -> int:
    from repl.node.supervisor.workers import launcher

    os.environ[_FOLDER] = folder
    launcher.WORKER_COMMAND = own_program("tests.support.seeding")
    stepping.install(Path(folder))
    from repl.node.main import main

    return main(arguments)


if __name__ == "__main__":
    if _FOLDER in os.environ:
        sys.exit(_run_worker(Path(os.environ[_FOLDER])))
    sys.exit(_run_daemon(sys.argv[1], sys.argv[2:]))
