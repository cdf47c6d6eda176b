"""The division of the tests into parts, for `make test-all PART=2/6`.

A hash of its name decides a test's part, so a new test moves no other one.
"""

from __future__ import annotations

import argparse
import hashlib
import re

import pytest

#: The tests of these files share an emulated machine or a package, which each part would rebuild.
UNDIVIDED = ("test_debian_package.py", "test_init_system.py", "test_kernel_nbd.py")


def parse(text: str) -> tuple[int, int]:
    """Return the two numbers of `2/6`. Raises argparse.ArgumentTypeError."""
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if match is None or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"{text!r} is no part like 2/6")
    return int(match[1]), int(match[2])


def has(part: tuple[int, int], item: pytest.Item) -> bool:
    """Whether the test belongs to this part."""
    number, count = part
    name = item.path.name if item.path.name in UNDIVIDED else item.nodeid
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:4]) % count == number - 1
