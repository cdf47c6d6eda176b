"""`python -m tests.support.halting FOLDER ARGUMENTS...`: a `repld` whose worker halts at a step.

A step is a commit that changes the replica's role or lineage, or the next update that etcd
confirms. The worker stops itself before it acts on that. `stepping.arm` chooses the step.
"""

import os
import sys
from pathlib import Path

from repl.system.spawn import own_program
from tests.support import stepping
from tests.support.nodes import ClusterNode

_FOLDER = "REPL_TEST_HALTING"


def let_halt(node: ClusterNode) -> None:
    """Make this the node's daemon from its next start on."""
    words = ["-m", "tests.support.halting", str(node.folder), "--config", str(node.config_path)]
    node.repld_command = lambda: [sys.executable, *words]


def _run_worker(folder: Path) -> int:
    from repl.core.volume import Volume
    from repl.node.worker.main import main

    metadata_done = Volume.metadata_done
    register_done = Volume.register_done
    is_update_routine = True

    def on_commit(volume, *arguments):
        nonlocal is_update_routine
        before = volume.state.commits.stored
        metadata_done(volume, *arguments)
        after = volume.state.commits.stored
        if (before.is_primary, before.lineage) != (after.is_primary, after.lineage):
            is_update_routine = not (folder / "steps").exists()
            stepping.count(folder, "commit")

    def on_result(volume, result):
        nonlocal is_update_routine
        if result.swapped and not is_update_routine:
            is_update_routine = True
            stepping.count(folder, "update")
        register_done(volume, result)

    Volume.metadata_done = on_commit
    Volume.register_done = on_result
    return main()


def _run_daemon(folder: str, arguments: list[str]) -> int:
    from repl.node.supervisor.workers import launcher

    os.environ[_FOLDER] = folder
    launcher.WORKER_COMMAND = own_program("tests.support.halting")
    from repl.node.main import main

    return main(arguments)


if __name__ == "__main__":
    if _FOLDER in os.environ:
        sys.exit(_run_worker(Path(os.environ[_FOLDER])))
    sys.exit(_run_daemon(sys.argv[1], sys.argv[2:]))
