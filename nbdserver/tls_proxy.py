"""The entry point of a TLS proxy process. The program is in `nbdserver.proxy.process`.

A running server starts its proxies by this module's name, even after an upgrade. Do not rename it.
"""

import sys

from nbdserver.proxy.process import main

if __name__ == "__main__":
    sys.exit(main())
