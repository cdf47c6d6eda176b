"""What the judge of snapshots excuses after the torture has damaged a block."""

from types import SimpleNamespace

import pytest

from tests.torture.rules import TortureFailed
from tests.torture.snapshots import Expected, Snapshots

EVENT = (
    "code=SNAPSHOT_DAMAGED name=s1 "
    "error='the replica was damaged at byte 8192 when that block was saved'\n"
)


@pytest.fixture
def snapshots(tmp_path):
    """The judge of a pair on which alpha reports that its copy of s1 has saved damage."""
    alpha = SimpleNamespace(name="alpha", log_path=tmp_path / "alpha.log")
    alpha.log_path.write_text(EVENT)
    snapshots = Snapshots(SimpleNamespace(nodes=[alpha]), book=None)
    snapshots.expected["s1"] = Expected(exists=True)
    return snapshots


def test_a_copy_may_save_a_block_that_was_damaged_on_its_node(snapshots):
    snapshots.rotten.add(("alpha", 8192))
    snapshots._judge_existence(["s1"])
    assert snapshots.counts == {"saved damage": 1}


def test_that_does_not_excuse_the_loss_of_the_snapshot(snapshots):
    snapshots.rotten.add(("alpha", 8192))
    with pytest.raises(TortureFailed, match="s1 is gone"):
        snapshots._judge_existence([])


@pytest.mark.parametrize("rotten", [("alpha", 4096), ("beta", 8192)])
def test_damage_elsewhere_is_no_excuse(snapshots, rotten):
    snapshots.rotten.add(rotten)
    with pytest.raises(TortureFailed, match="unprovoked"):
        snapshots._judge_existence(["s1"])
