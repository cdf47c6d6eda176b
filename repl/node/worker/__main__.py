"""`python -m repl.node.worker`: the name by which supervisors of all releases start a worker."""

import sys

from repl.node.worker.main import main

sys.exit(main())
