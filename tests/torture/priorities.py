"""`resync_priority` in the torture: each round draws it, and it applies to short resyncs too."""

from __future__ import annotations

import contextlib
import os
import random
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from tests.support.daemon import Node

PRIORITIES = ("clients", "balanced", "redundancy")
#: The line that a volume's table starts with.
OPTION = 'resync_priority = "balanced"'
#: The torture's volumes are smaller than the part of a resync that no priority applies to.
_SITECUSTOMIZE = """
import sys
if "repl.node.worker" in sys.orig_argv:
    from repl.core.resync import pace
    pace.UNPACED_BYTES = 256 << 10
"""


@contextlib.contextmanager
def short_resyncs_paced() -> Iterator[None]:
    """Change the workers of all daemons that start within the block."""
    with tempfile.TemporaryDirectory(prefix="repl-torture-") as folder:
        Path(folder, "sitecustomize.py").write_text(_SITECUSTOMIZE)
        paths = filter(None, (folder, os.environ.get("PYTHONPATH")))
        with mock.patch.dict(os.environ, PYTHONPATH=os.pathsep.join(paths)):
            yield


def draw(node: Node, dice: random.Random) -> None:
    """Give the volume in a running node's file a random priority."""
    line = f'resync_priority = "{dice.choice(PRIORITIES)}"'
    text, count = re.subn(r'resync_priority = "\w+"', line, node.config_path.read_text())
    assert count == 1, text
    node.write_config(text)
    node.ctl_ok("config", "reload")
