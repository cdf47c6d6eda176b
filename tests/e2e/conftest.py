"""Fixtures of the tests on real processes: a pair of nodes and the book of what was promised."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.daemon import DEFAULT_SIZE_BYTES, VolumeSpec
from tests.support.immutable import make_removable
from tests.support.lab import Lab
from tests.support.lab_pacemaker import PacemakerLab
from tests.support.ledger import Ledger
from tests.support.pair import Pair
from tests.support.probes import no_network_faults

#: One block of the ledger is one block of the dirty map.
BLOCK_BYTES = 4096
#: For scenarios in which a whole copy is compared or made anew.
SMALL_BYTES = 16 << 20


@pytest.fixture
def pair() -> Iterator[Pair]:
    """Two nodes with one volume, r0, that do not run yet."""
    with Pair.make() as pair:
        yield pair


@pytest.fixture
def ledger() -> Ledger:
    """The book of r0, which held zeroes at first."""
    return Ledger(DEFAULT_SIZE_BYTES // BLOCK_BYTES, seed=20, block_bytes=BLOCK_BYTES)


@pytest.fixture
def small_pair() -> Iterator[Pair]:
    """Two nodes with one small volume, r0, that do not run yet."""
    with Pair.make((VolumeSpec("r0", SMALL_BYTES),)) as pair:
        yield pair


@pytest.fixture
def small_ledger() -> Ledger:
    """The book of `small_pair`'s r0."""
    return Ledger(SMALL_BYTES // BLOCK_BYTES, seed=21, block_bytes=BLOCK_BYTES)


@pytest.fixture(autouse=True)
def _removable_tmp_path(request: pytest.FixtureRequest) -> Iterator[None]:
    """A force-detach leaves its mount point immutable, also in another fixture's teardown."""
    folder = request.getfixturevalue("tmp_path") if "tmp_path" in request.fixturenames else None
    yield
    if folder is not None:
        make_removable(folder)


@pytest.fixture
def short_folder() -> Iterator[Path]:
    """An empty temporary folder whose path leaves room for Unix sockets (107 bytes) below it."""
    folder = Path(tempfile.mkdtemp(prefix="repl-"))
    yield folder
    shutil.rmtree(folder, ignore_errors=True)


def _lab_maker(kind):
    if no_network_faults():
        pytest.skip("this machine allows no namespaces with nftables")
    with contextlib.ExitStack() as stack:
        labs = []

        def make(*arguments, **options):
            labs.append(stack.enter_context(kind.make(*arguments, **options)))
            return labs[-1]

        yield make
        for lab in labs:
            lab.print_logs()  # pytest shows them if the test has failed


@pytest.fixture
def make_lab():
    """`Lab.make` for the length of the test."""
    yield from _lab_maker(Lab)


@pytest.fixture
def make_pacemaker_lab():
    """`PacemakerLab.make` for the length of the test."""
    yield from _lab_maker(PacemakerLab)


@pytest.fixture
def lab(make_lab):
    """A running lab in which alpha is primary, and a failover would work."""
    lab = make_lab()
    lab.start()
    assert lab.wait_ready() is lab.alpha
    return lab
