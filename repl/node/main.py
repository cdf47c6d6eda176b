"""The entry point of `repld`. It blocks the signals to be ignored, then imports the daemon.

The import takes several seconds on a slow machine, and SIGHUP must not end the process meanwhile.
Keep the imports of this module light.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Sequence

from repl.node import signals


def main(argv: Sequence[str] | None = None, worker_command: Sequence[str] | None = None) -> int:
    """Run `repld` and return its exit status. Call it before any thread is started."""
    signals.block(signals.IGNORED)
    # structlog would import rich where it finds it, for a kind of traceback that we never render.
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type]
    gc.disable()  # the import makes many objects and no garbage
    from repl.node.supervisor import daemon

    gc.freeze()
    gc.enable()
    return daemon.main(argv, worker_command)


def entry() -> None:
    """Run as the console script."""
    sys.exit(main())


if __name__ == "__main__":
    entry()
