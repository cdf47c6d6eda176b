"""The rule that names the damaged replica of a block."""

from dataclasses import asdict

import pytest

from repl.core.model.verify_jobs import UNREADABLE, VerifyResult
from repl.core.verify.proof import blank_in, judge, stored_form
from repl.core.verify.requests import pack_stored
from repl.disk.replica.uncached import digest_of_zeroes

DIGESTS = {name: name.encode() * 16 for name in "abc"} | {"-": UNREADABLE}
#: Each replica: its content, then its stored digest. A dash is unreadable content, or no digest.
IN_SYNC = {
    ("aa", "aa"): "",
    ("a-", "a-"): "adoptable",
    ("aa", "a-"): "adoptable",
    ("aa", "ab"): "adoptable",
    ("aa", "ba"): "differing good_here damaged_there",
    ("aa", "b-"): "differing good_here damaged_there adoptable",
    ("a-", "ba"): "differing good_here damaged_there adoptable",
    ("ba", "ca"): "differing damaged_here damaged_there",
    ("ba", "ba"): "damaged_here damaged_there",
    ("a-", "b-"): "differing",
    ("aa", "bb"): "differing",
    ("ab", "ba"): "differing",
    ("-a", "aa"): "unreadable_here good_there",
    ("-a", "ba"): "unreadable_here damaged_there",
    ("--", "a-"): "unreadable_here",
    ("-a", "-a"): "unreadable_here unreadable_there",
}
IN_A_RESYNC = {
    ("ba", "ab"): "differing damaged_here good_there",
    ("ba", "cc"): "differing damaged_here damaged_there",
    ("a-", "bb"): "differing",
}


def examined(block):
    """Return the answer for a sound block and this one."""
    content, stored = (DIGESTS["a"] + DIGESTS[each] for each in block)
    return VerifyResult(
        content, stored=pack_stored(stored_form(stored), 1 if block[1] == "-" else 3)
    )


def verdict(here, there, *, is_in_sync=True):
    masks = asdict(judge(examined(here), examined(there), is_in_sync=is_in_sync))
    del masks["expected"]
    assert set(masks.values()) <= {0, 2}, "the sound block is concerned"
    return {name for name, mask in masks.items() if mask}


@pytest.mark.parametrize("blocks", IN_SYNC, ids=" ".join)
def test_either_leader_reaches_the_same_verdict(blocks):
    names = IN_SYNC[blocks].split()
    mirrored = {
        n.replace("_here", "_there") if "_here" in n else n.replace("_there", "_here")
        for n in names
    }
    assert verdict(*blocks) == set(names)
    assert verdict(*reversed(blocks)) == mirrored


@pytest.mark.parametrize("blocks", IN_A_RESYNC, ids=" ".join)
def test_digests_of_a_resyncs_target_count_for_nothing(blocks):
    assert verdict(*blocks, is_in_sync=False) == set(IN_A_RESYNC[blocks].split())


def test_a_block_of_zeroes_is_known_by_its_digest() -> None:
    answer = VerifyResult(DIGESTS["a"] + digest_of_zeroes(4096) + UNREADABLE)
    assert blank_in(answer) == 0b010
