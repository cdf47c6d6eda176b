"""`python -m repl.cli.background PID ARGUMENT...`: `replctl` as a child of the daemon PID.

Only a daemon of 0.3 starts it, between the upgrade and its restart.
"""

from __future__ import annotations

import sys

from repl.system.lifetime import enter_background


def main() -> None:
    """Lower this process's priority, tie it to the daemon's life, and run the command."""
    enter_background(int(sys.argv.pop(1)))
    from repl.cli.main import entry

    entry()


if __name__ == "__main__":
    main()
