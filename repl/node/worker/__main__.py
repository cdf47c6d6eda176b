"""`python -m repl.node.worker`: the name by which supervisors of all releases start a worker."""

import gc
import sys

gc.disable()  # until `main`: the import makes many objects and no garbage

from repl.node.worker.main import main  # noqa: E402

sys.exit(main())
