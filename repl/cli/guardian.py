"""The name under which releases up to 0.3 start the attachment monitor."""

import sys

from repl.attach.monitor_main import main

if __name__ == "__main__":
    sys.exit(main())
