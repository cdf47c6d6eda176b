"""Known damage does not pass for data in a resync's image, or in an undo version."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.e2e.disks.test_listed_damage import NEW
from tests.e2e.disks.test_lost_blocks import AT, BLOCK, WITH_DIGESTS, block_on
from tests.e2e.snapshots import steps
from tests.e2e.verify.test_damage import block_of, start_covered, switch, write
from tests.e2e.verify.test_verify import damage, verify
from tests.support.daemon import MIB, Node, wait_for
from tests.support.pair import Pair

pytestmark = pytest.mark.slow


def stop_beta_with_listed_damage(pair: Pair) -> None:
    start_covered(pair)
    damage(pair.beta, AT)
    verify(pair.alpha, exit_status=10)
    pair.beta.stop()


def go_back_to_the_image(pair: Pair) -> None:
    pair.beta.wait_volume(lambda v: v.get("snapshots", {}).get("has_image"), "has an image")
    pair.alpha.kill()
    pair.beta.wait_volume(lambda v: not v["peers"][0]["resync"], "has lost its source")
    pair.beta.promote("r0", "--lose-data", "r0")
    wait_for(lambda: pair.beta.events("ROLLBACK_FINISHED"), what="the rollback ends")


def overwrite_the_damage_by_a_resync(pair: Pair) -> None:
    """Leave beta amid a resync that has copied a newer block over its listed damage."""
    stop_beta_with_listed_damage(pair)
    write(pair.alpha, AT, NEW)
    steps.write(pair.alpha, (4 * MIB, 8 * MIB))
    pair.alpha.ctl_ok("resync", "r0", "limit", "256K")
    pair.beta.start()
    wait_for(lambda: block_of(pair.beta, AT) == NEW, what="the resync has copied the block")


def lose_a_block_and_replace_alpha(pair: Pair) -> None:
    overwrite_the_damage_by_a_resync(pair)
    go_back_to_the_image(pair)
    pair.alpha.backing().unlink()
    (pair.alpha.state_dir / "volumes/r0.meta").unlink()
    pair.alpha.start()
    pair.wait_in_sync()


def test_an_image_does_not_serve_a_newer_block_in_place_of_its_damage() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        overwrite_the_damage_by_a_resync(pair)
        go_back_to_the_image(pair)
        assert block_on(pair.beta) is None


def test_a_new_replica_does_not_serve_the_block_that_an_image_has_lost() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        lose_a_block_and_replace_alpha(pair)
        switch(pair, pair.alpha)
        pair.beta.stop()
        assert block_on(pair.alpha) is None


def test_a_repair_accepts_the_newer_block_that_an_image_has_in_place_of_its_damage() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        lose_a_block_and_replace_alpha(pair)
        verify(pair.beta, "--repair", "--from", "beta", "--confirm", "r0")
        assert block_on(pair.beta) == NEW


def test_an_image_does_not_serve_the_damage_that_a_full_resync_has_not_reached() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        stop_beta_with_listed_damage(pair)
        pair.alpha.ctl_ok("demote", "r0")
        pair.alpha.promote("r0", "--lose-data", "r0")
        pair.alpha.ctl_ok("resync", "r0", "pause")
        pair.beta.start()
        go_back_to_the_image(pair)
        assert block_on(pair.beta) is None


def list_damage_after_an_undo_version_has_begun(pair: Pair) -> None:
    start_covered(pair)
    pair.beta.ctl_ok("resync", "r0", "--full", "--from", "alpha", "--confirm", "r0")
    wait_for(lambda: pair.beta.events("FULL_RESYNC_COMPARED"), what="the resync ends")
    verify(pair.alpha)
    damage(pair.beta, AT)
    verify(pair.beta, exit_status=10)


def damage_of_undo_image(node: Node, file: Path) -> list[dict[str, int]]:
    written = json.loads(node.ctl_ok("--json", "undo", "image", "r0", str(file)))
    return written["damaged"]


def test_an_undo_image_names_damage_that_was_listed_later(tmp_path: Path) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        list_damage_after_an_undo_version_has_begun(pair)
        assert damage_of_undo_image(pair.beta, tmp_path / "a") == [{"offset": AT, "length": BLOCK}]


def test_an_undo_image_names_later_damage_that_a_client_has_overwritten(tmp_path: Path) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        list_damage_after_an_undo_version_has_begun(pair)
        write(pair.alpha, AT, NEW)
        verify(pair.alpha)
        assert damage_of_undo_image(pair.beta, tmp_path / "a") == [{"offset": AT, "length": BLOCK}]
