"""`python -m repl.reference [DIRECTORY]`: bring the pages in docs/reference up to date."""

import sys
from pathlib import Path

from repl.reference.pages import main

main(*map(Path, sys.argv[1:2]))
