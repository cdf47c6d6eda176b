"""`python -m tests.support.stepping FOLDER ARGUMENTS...`: a `repld` that halts after a chosen step.

A step is something that the supervisor does for the catalogue, and that outlasts it. While the file
`FOLDER/steps` exists, each step counts the number in it down. At 0, the supervisor writes the
step's name into `FOLDER/halted`, and stops itself.
"""

import contextlib
import functools
import os
import signal
import sys
from pathlib import Path


def arm(folder, steps):
    (folder / "halted").unlink(missing_ok=True)
    (folder / "steps").write_text(str(steps))


def halted_at(folder):
    with contextlib.suppress(FileNotFoundError):
        return (folder / "halted").read_text()
    return ""


def disarm(folder):
    (folder / "steps").unlink(missing_ok=True)


def count(folder, name):
    with contextlib.suppress(FileNotFoundError, ValueError), (folder / "steps").open("r+") as file:
        left = int(file.read()) - 1
        os.pwrite(file.fileno(), b"%-9d" % left, 0)
        if not left:
            (folder / "halted").write_text(name)
            os.kill(os.getpid(), signal.SIGSTOP)


def install(folder):
    from repl.cluster.etcd.catalogue import EtcdCatalogue
    from repl.node.supervisor.catalogue import renamed_files, stored
    from repl.node.supervisor.catalogue.duties import Duties
    from repl.node.supervisor.reload.reloader import Reloader
    from repl.node.supervisor.services import host_jobs
    from repl.node.supervisor.volumes import SupervisedVolumes
    from repl.node.supervisor.wastebasket import files

    async def awaited(name, step, *arguments, **options):
        if (result := await step(*arguments, **options)) is not False:
            count(folder, name)
        return result

    for owner, name in (
        (EtcdCatalogue, "write"),
        (SupervisedVolumes, "add"),
        (SupervisedVolumes, "forget"),
        (Duties, "_promote"),
        (Duties, "_switch"),
        (Reloader, "forget_file_volume"),
        (host_jobs, "run"),
    ):
        step = functools.partial(awaited, name, getattr(owner, name))
        setattr(owner, name, lambda *arguments, step=step, **options: step(*arguments, **options))
    save = stored.save

    def saving(state_dir, new):
        old = stored.load(state_dir) or stored.Stored()
        save(state_dir, new)
        if new.held != old.held or new.nodes != old.nodes:
            count(folder, "save")

    def moving(name, step, *arguments):
        if (result := step(*arguments)) is not False:
            count(folder, name)
        return result

    stored.save = saving
    # This step lies between the moves of a renamed replica's other files and of its metadata.
    renamed_files.store_name = functools.partial(moving, "store_name", renamed_files.store_name)
    for name in ("put_away", "bring_back"):
        setattr(files, name, functools.partial(moving, name, getattr(files, name)))


if __name__ == "__main__":
    from repl.node.main import main

    install(Path(sys.argv[1]))
    sys.exit(main(sys.argv[2:]))
