"""A grow on real daemons whose backings hold data behind the volume's end."""

import json
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from repl.api.client import Client
from repl.api.commands import Grow
from repl.messages.errors import Refused
from tests.e2e.conftest import SMALL_BYTES
from tests.e2e.disks.test_wrong_disk import image_of, plug_in
from tests.e2e.growth.test_grow import GROWN_BYTES, append_old_bytes, connect, grow, stored_size
from tests.support.attached import refusal
from tests.support.daemon import MIB
from tests.support.released import RELEASE_0_2, released_tree
from tests.support.small_disk import needs_loop

slow = pytest.mark.slow
NOT_CONFIRMED, USAGE = 7, 2


def append_ext4(path):
    """Put a filesystem directly behind the volume, and return the backing's bytes there."""
    image = image_of(path.with_name("ext4"), GROWN_BYTES - SMALL_BYTES)
    subprocess.run(["mkfs.ext4", "-q", image], check=True)
    with open(path, "r+b") as file:
        file.seek(SMALL_BYTES)
        file.write(image.read_bytes())
    return behind_the_end(path)


def behind_the_end(path):
    return path.read_bytes()[SMALL_BYTES:]


def advised(next_step):
    """Return the arguments of the command that ends this advice."""
    return shlex.split(next_step[next_step.rindex("replctl volume grow") :])[1:]


def wait_for_problem(node):
    found = node.wait_volume(lambda v: (v.get("growth") or {}).get("problem"), "keeps its data")
    assert found["growth"]["problem"]["code"] == "GROW_NOT_BLANK"
    return found["growth"]["problem"]


def test_a_filesystem_behind_the_peers_end_is_zeroed_only_after_a_confirmation(small_pair):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    pair.start_in_sync(primary=alpha)
    before = append_ext4(beta.backing())
    error = refusal(alpha, "volume", "grow", "r0", "+1M")
    assert error["code"] == "GROW_NOT_BLANK"
    assert all(fact in error["why"] for fact in ("beta", "ext4", str(SMALL_BYTES)))
    assert behind_the_end(beta.backing()) == before
    assert behind_the_end(alpha.backing()) == b""

    alpha.ctl_ok(*advised(error["next"]))
    assert behind_the_end(beta.backing()) == bytes(MIB) + before[MIB:]
    assert connect(alpha).get_size() == SMALL_BYTES + MIB


@slow
def test_a_node_that_was_away_keeps_its_data_until_it_is_confirmed_there(small_pair):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    pair.start_in_sync(primary=alpha)
    beta.stop()
    before = append_ext4(beta.backing())
    append_old_bytes(alpha.backing())
    grow(alpha, GROWN_BYTES, "alpha")
    beta.start()
    problem = wait_for_problem(beta)
    found = alpha.wait_volume(
        lambda volume: volume["peers"][0]["refusal_code"] == "GROW_NOT_BLANK", "knows the cause"
    )
    assert advised(found["next"]) == advised(problem["next"])
    assert refusal(alpha, *advised(problem["next"]))["code"] == "PEER_NOT_IN_SYNC"
    assert refusal(beta, "volume", "grow", "r0", "32M")["code"] == "GROW_NOT_BLANK"
    connect(alpha).pwrite(b"last", GROWN_BYTES - 4)
    assert (stored_size(beta), behind_the_end(beta.backing())) == (SMALL_BYTES, before)

    beta.ctl_ok(*advised(problem["next"]))
    pair.wait_in_sync()
    pair.assert_copies_equal()
    assert beta.volume()["growth"] is None


@slow
def test_a_confirmation_covers_only_the_nodes_that_it_names(small_pair):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    pair.start_in_sync(primary=alpha)
    before = [append_ext4(node.backing()) for node in pair.nodes]
    command = ("volume", "grow", "r0", "32M")
    both = refusal(beta, *command)
    rest = refusal(beta, *command, "--overwrite", "beta", "--confirm", "r0")
    assert rest["code"] == "GROW_NOT_BLANK" and advised(rest["next"]) == advised(both["next"])
    assert beta.ctl(*command, "--overwrite", "alpha").returncode == NOT_CONFIRMED
    assert beta.ctl(*command, "--confirm", "r0").returncode == USAGE
    unknown = beta.ctl("--json", *command, "--overwrite", "gamma", "--confirm", "r0")
    assert json.loads(unknown.stdout)["error"]["code"] == "NO_SUCH_PEER"
    assert refusal(beta, "volume", "grow", "r0", "--stop")["code"] == "ALREADY"
    assert [behind_the_end(node.backing()) for node in pair.nodes] == before

    beta.ctl_ok(*advised(both["next"]))
    assert alpha.backing().read_bytes() == beta.backing().read_bytes() == bytes(GROWN_BYTES)


@slow
def test_a_fresh_replica_keeps_its_data_and_follows_once_that_is_moved_away(small_pair):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    pair.start_in_sync(primary=alpha)
    beta.stop()
    grow(alpha, GROWN_BYTES)
    beta.backing().unlink()
    before = append_ext4(image_of(beta.backing(), SMALL_BYTES))
    beta.start()
    beta.wait_closed()
    beta.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
    wait_for_problem(beta)
    assert behind_the_end(beta.backing()) == before

    with open(beta.backing(), "r+b") as file:
        file.truncate(SMALL_BYTES)
    pair.wait_in_sync()
    pair.assert_copies_equal()


@needs_loop
@slow
def test_the_check_of_a_huge_device_shows_progress_and_stops(small_pair):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    plug_in(pair, beta, image_of(beta.folder / "image", 1 << 40))
    pair.start()
    beta.wait_closed()
    beta.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
    alpha.ctl_ok("volume", "adopt", "r0")
    pair.wait_in_sync()
    alpha.promote()
    with ThreadPoolExecutor() as threads:
        command = threads.submit(refusal, alpha, "volume", "grow", "r0", "1T")
        try:
            found = alpha.wait_volume(lambda v: (v["growth"] or {}).get("remaining_bytes"), "reads")
            connect(alpha).pwrite(b"served", 0)
        finally:
            alpha.ctl_ok("volume", "grow", "r0", "--stop")
        assert found["growth"]["checking"] and command.result()["code"] == "GROW_INCOMPLETE"
    assert [node.volume()["growth"] for node in pair.nodes] == [None, None]

    # A refusal on one node does not wait for the other to read its terabyte.
    append_old_bytes(alpha.backing())
    assert refusal(alpha, "volume", "grow", "r0", "1T")["code"] == "GROW_NOT_BLANK"
    assert [stored_size(node) for node in pair.nodes] == [SMALL_BYTES] * 2


@slow
def test_a_peer_of_release_0_2_must_be_named_unless_a_script_asks_for_a_plain_grow(small_pair):
    pair, (alpha, beta) = small_pair, small_pair.nodes
    beta.root = released_tree(RELEASE_0_2)
    pair.start_in_sync(primary=alpha)
    with pytest.raises(Refused) as caught:
        Client(str(alpha.control)).run(Grow(size_bytes=17 * MIB, strict=True), "r0")
    assert (caught.value.code, behind_the_end(beta.backing())) == ("PEER_TOO_OLD", b"")
    alpha.ctl_ok(*advised(caught.value.next_step))
    assert grow(alpha, "18M")["size_bytes"] == 18 * MIB
    assert grow(beta, "19M")["size_bytes"] == 19 * MIB

    with open(alpha.backing(), "ab") as file:
        file.write(b"kept")
    led_by_beta = refusal(beta, "volume", "grow", "r0", "32M")
    error = refusal(alpha, *advised(led_by_beta["next"]))
    assert error["code"] == "PEER_TOO_OLD" and alpha.backing().read_bytes().endswith(b"kept")
    alpha.ctl_ok(*advised(error["next"]))
    assert alpha.backing().read_bytes() == beta.backing().read_bytes() == bytes(GROWN_BYTES)
