"""`python -m tests.sim.sweep`."""

import sys

from tests.sim.sweep.run import main

sys.exit(main())
