"""The driver, with one kill before and one after each program that it runs.

    python -m tests.e2e.csi.faulty_driver VICTIM RUN VOLUME python -P -m repl.csi.main ARGUMENT…

VICTIM is `driver` or `monitor`. Each step leaves a file in `RUN/VOLUME.struck`, and is struck once.
With `bind`, the only fault is a force-detach just before the first bind mount.
"""

import os
import signal
import sys
import zlib
from pathlib import Path

from repl.attach.host.bounded import wait_until
from repl.attach.registry import Folder
from repl.csi.host import Programs
from repl.csi.main import main


def run(victim, folder, volume, *command):
    start = Programs._start

    def strike(*step):
        step = step[:3] if victim == "bind" else step  # the next device may have another number
        note = Path(folder, f"{volume}.struck", str(zlib.crc32(repr(step).encode())))
        if note.exists() or (victim == "bind" and step != ("before", "mount", "--bind")):
            return
        note.touch()
        if victim == "driver":
            os.kill(os.getpid(), signal.SIGKILL)
        if record := Folder(Path(folder), volume).load():
            record.guardian.signal(record.force_signal if victim == "bind" else signal.SIGKILL)
            wait_until(lambda: not record.guardian.alive, 30, 0.01)

    def start_with_faults(self, *words):
        strike("before", *words)
        done = start(self, *words)
        strike("after", *words, done.returncode)
        return done

    Programs._start = start_with_faults
    return main(command[command.index("repl.csi.main") + 1 :])


if __name__ == "__main__":
    sys.exit(run(*sys.argv[1:]))
