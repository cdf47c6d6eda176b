"""The claim of a volume: its text, and its way through a cluster with release 0.3."""

import itertools
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import Catalogue, VolumeEntry
from repl.cluster.catalogue.requests.orders import with_pvc
from repl.messages.errors import UsageError

VOLUME = VolumeEntry(1, "v", 1 << 20, ())


@pytest.mark.parametrize(
    ("known", "text", "stored"),
    [
        ({"filesystem": "xfs"}, "a/b.c-0", "a/b.c-0,xfs,ReadWriteOnce"),
        ({"pvc": "a/b,block,ReadWriteOncePod"}, "c/d", "c/d,block,ReadWriteOncePod"),
        ({"pvc": "a/b,block,ReadWriteOncePod"}, "", ""),
    ],
)
def test_what_an_operator_leaves_out_stays_as_it_is(known, text, stored):
    assert with_pvc(replace(VOLUME, **known), text).pvc == stored


@pytest.mark.parametrize(
    "text", ["a/b", "b,xfs", "A/b,xfs", "a.b/c,xfs", "a/b,vfat", "a/b,xfs\n", f"a/{'b' * 254},xfs"]
)
def test_a_claim_that_could_not_bind_is_refused(text):
    with pytest.raises(UsageError):
        with_pvc(VOLUME, text)


@pytest.mark.parametrize("text", ["a/a", ""])
def test_the_last_claim_outlasts_a_write_that_drops_it(text):
    first = replace(with_pvc(VOLUME, "z/z,xfs"), counter=1)
    second = replace(with_pvc(first, text), counter=2)
    for copies in itertools.permutations([first, second, replace(VOLUME, counter=3)]):
        assert Catalogue().merged(copies).volumes[1] == replace(second, counter=3)
