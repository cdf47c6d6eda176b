"""`python -m repl.reference [DIRECTORY]`: bring the generated files up to date.

Those are the pages in docs/reference or in DIRECTORY, and the outline of the commands.
"""

import sys
from pathlib import Path

from repl.reference import outline, pages

pages.main(*map(Path, sys.argv[1:2]))
outline.update()
