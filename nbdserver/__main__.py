"""The entry point of `python -m nbdserver`. The program is in `nbdserver.cli.main`."""

import sys

from nbdserver.linux import signals

if __name__ == "__main__":
    # Do this before the other imports, which take most of the startup time.
    signals.ignore(signals.HARMLESS)

    from nbdserver.cli.main import main

    sys.exit(main())
