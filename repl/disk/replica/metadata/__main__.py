"""Print the metadata of every volume in the state directory that is given, without a daemon.

`replctl report` runs this in a process of its own, which it can leave behind if the disk hangs.
"""

from __future__ import annotations

import os
import sys

from repl.disk.replica.metadata.dump import dump_text
from repl.disk.replica.metadata.file import volumes_dir
from repl.messages.errors import ReplError


def main(state_dir: str) -> None:
    """Print each volume's metadata, or the error that says why it cannot be read."""
    try:
        files = sorted(os.listdir(volumes_dir(state_dir)))
    except OSError as failure:
        sys.exit(f"{failure.filename}: {failure.strerror}")
    for file in files:
        name, suffix = os.path.splitext(file)
        if suffix == ".meta" and not name.startswith("."):
            try:
                print(dump_text(state_dir, name), flush=True)
            except ReplError as failure:
                print(f"volume {name}\n{failure.lines()}\n", flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
