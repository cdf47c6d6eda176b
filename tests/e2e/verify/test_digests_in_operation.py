"""Digests under an operator's commands: one replica alone, an older peer, and changed backings."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from tests.e2e.replication.test_operators import fill
from tests.e2e.verify.test_verify import REPAIR, UNSAMPLED, damage, spans, verify
from tests.support.daemon import MIB, Node
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_2, released_tree

pytestmark = pytest.mark.slow
BLOCK = 4096
TIMER = ("--json", "verify", "--all", "--heal", "--older-than", "14d")


def cover(primary: Node, *others: Node) -> None:
    fill(primary, 8, 3)
    for node in (primary, *others):
        node.wait_volume(lambda v: not v["hot_extents"], "has no intent")
    verify(primary)
    for node in (primary, *others):
        node.wait_volume(lambda v: v["digests"]["covered_share"] == 1, "is covered")


def start_covered(pair: Pair) -> tuple[Node, Node]:
    pair.start_in_sync(primary=pair.alpha)
    cover(*pair.nodes)
    return pair.nodes


def start_single(pair: Pair) -> Node:
    node = pair.alpha
    node.peer = None
    node.write_config()
    node.start()
    node.wait_open()
    node.promote()
    cover(node)
    return node


def restart_with(node: Node, *options: str) -> None:
    node.stop()
    node.volumes = (replace(node.volumes[0], options=options),)
    node.write_config()
    node.start()
    node.wait_open()


def wait_cause(node: Node, cause: str) -> None:
    node.wait_volume(lambda v: v["health"]["cause"] == cause, f"has the verdict {cause}")


def test_single_node_checks_itself_and_accepts_what_is_lost(small_pair: Pair) -> None:
    node = start_single(small_pair)
    damage(node, UNSAMPLED)
    done = node.ctl("--json", "verify", "--all", "--heal")
    (found,) = json.loads(done.stdout)["volumes"]
    assert (done.returncode, spans(found), found["lost_bytes"]) == (10, [(UNSAMPLED, BLOCK)], BLOCK)
    wait_cause(node, "data-lost")
    assert node.events("DATA_LOST")
    assert node.ctl("verify", "r0", "--repair", "--from", "alpha").returncode == 7
    verify(node, *REPAIR, "alpha")
    verify(node)
    wait_cause(node, "none")


def test_degraded_node_checks_itself_and_heals_when_its_peer_is_back(small_pair: Pair) -> None:
    alpha, beta = start_covered(small_pair)
    beta.stop()
    alpha.wait_alone()
    assert verify(alpha, exit_status=5)["error"]["code"] == "PEER_NOT_IN_SYNC"
    assert verify(alpha, "--alone")["run"]["alone_on"] == "alpha"
    damage(alpha, UNSAMPLED)
    assert verify(alpha, "--heal", exit_status=10)["ranges"][0]["damaged_on"] == "alpha"
    beta.start()
    small_pair.wait_in_sync()
    wait_cause(beta, "damaged")
    beta.ctl_ok(*TIMER)  # the last verify is recent, but damage is known
    small_pair.assert_copies_equal()
    assert verify(beta, "--show")["damage"]["alpha"]["healed_bytes"] == BLOCK


@pytest.mark.parametrize("is_stopped", [False, True])
def test_heal_takes_over_a_verify_and_goes_back_to_its_damage(
    small_pair: Pair, is_stopped: bool
) -> None:
    alpha, beta = start_covered(small_pair)
    damage(beta, BLOCK)
    verify(alpha, "--rate", "16KiB/s", "--background")
    wait_cause(beta, "damaged")
    if is_stopped:
        verify(beta, "--stop")
    found = verify(beta, "--heal", "--rate", "1G", *["--resume"] * is_stopped)
    assert found["run"]["repaired_bytes"] == BLOCK
    small_pair.assert_copies_equal()


@pytest.mark.parametrize("leader", ["alpha", "beta"])
def test_timer_joins_the_verify_of_an_older_peer(small_pair: Pair, leader: str) -> None:
    alpha, beta = small_pair.nodes
    beta.root = released_tree(RELEASE_0_2)
    small_pair.start_in_sync(primary=getattr(small_pair, leader))
    fill(getattr(small_pair, leader), 8, 3)
    verify(beta, "--rate", "16KiB/s", "--background")
    alpha.wait_volume(lambda v: v["verify"], "knows of the verify")
    (found,) = json.loads(alpha.ctl_ok(*TIMER, "--rate", "1G"))["volumes"]
    assert found["complete"]
    assert verify(alpha, "--alone", exit_status=5)["error"]["code"] == "PEER_TOO_OLD"


def test_key_removes_the_digests_and_none_is_stale_when_they_return(small_pair: Pair) -> None:
    node = start_single(small_pair)
    assert (node.state_dir / "digests/r0").exists()
    restart_with(node, "digests = false")
    assert node.volume()["digests"] is None and not (node.state_dir / "digests/r0").exists()
    assert verify(node, exit_status=4)["error"]["code"] == "NO_SUCH_PEER"
    assert verify(node, "--alone", exit_status=5)["error"]["code"] == "NO_DIGESTS"
    node.promote()
    fill(node, 12, 4)
    restart_with(node)
    verify(node)
    assert not node.events("DIGESTS_DROPPED")


def test_digests_follow_a_new_name_and_go_with_the_data(small_pair: Pair) -> None:
    node = start_single(small_pair)
    node.stop()
    damage(node, UNSAMPLED)
    node.write_config(node.config_text().replace("[volumes.r0]", "[volumes.data]"))
    node.start()
    node.wait_open("data")
    assert node.ctl("verify", "data").returncode == 10
    assert [path.name for path in (node.state_dir / "digests").iterdir()] == ["data"]
    node.ctl_ok("volume", "remove", "data", "--confirm", "data", "--delete-data")
    assert not list((node.state_dir / "digests").iterdir())


def test_image_that_is_copied_into_a_new_backing_and_adopted_is_no_damage(small_pair: Pair) -> None:
    alpha, beta = small_pair.nodes
    alpha.start()
    alpha.wait_open()
    damage(alpha, UNSAMPLED, b"image" * BLOCK)
    alpha.ctl_ok("volume", "adopt", "r0")
    verify(alpha, "--alone")
    beta.start()
    small_pair.wait_in_sync()
    verify(alpha)
    assert beta.backing().read_bytes()[UNSAMPLED:].startswith(b"image")


def test_backing_that_is_adopted_again_has_no_old_digests(small_pair: Pair) -> None:
    """The way back from DRBD, which has written to the backing meanwhile."""
    node = start_single(small_pair)
    node.stop()
    (node.state_dir / "volumes/r0.meta").unlink()
    damage(node, UNSAMPLED)
    node.start()
    node.wait_closed()
    node.ctl_ok("volume", "adopt", "r0")
    verify(node)


@pytest.mark.parametrize("change", ["new disk", "older image"])
def test_replaced_backing_is_not_accused(small_pair: Pair, change: str) -> None:
    alpha, beta = start_covered(small_pair)
    if change == "new disk":
        beta.stop()
        beta.backing().unlink()
        beta.start()
        beta.wait_closed()
        beta.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
    else:
        # While it runs, because a start would find the change in a sample and refuse the backing.
        damage(beta, UNSAMPLED, bytes(MIB))
        beta.ctl_ok("resync", "r0", "--full", "--from", "alpha")
    small_pair.wait_in_sync()
    assert not any(each["found_bytes"] for each in verify(alpha)["damage"].values())
    small_pair.assert_copies_equal()
