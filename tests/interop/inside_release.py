"""A plugin for a pytest that runs in a Debian release's own Python, with that release's libnbd.

`test_libnbd_releases.py` starts it, and describes a running export in `REPL_TEST_EXPORT`.
"""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import nbd
import pytest

from tests.interop.handles import blank, connect

# `tests.support.libnbd` returns the `nbd` that is already imported.
__all__ = ["blank", "connect", "nbd"]


@pytest.fixture
def export():
    told = json.loads(os.environ["REPL_TEST_EXPORT"])
    return SimpleNamespace(
        path=told["path"],
        client=told["client"],
        contexts=tuple(told["contexts"]),
        backing=lambda: Path(told["backing"]),
        uri=lambda name="r0": told["uri"].format(name),
        tcp_uri=lambda name="r0": told["tcp_uri"].format(name),
    )
