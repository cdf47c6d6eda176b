"""The owner's label: it names one volume, and outlasts a release that does not know it."""

import itertools
import json
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import encoding, owners
from repl.cluster.catalogue.model.entries import FORMAT_VERSION, Catalogue, VolumeEntry
from repl.messages.errors import Refused, UsageError

VOLUME = VolumeEntry(1, "v", 1 << 20, ())
LABEL = "proxmox/repl/vm-100-disk-0"
OTHER = VolumeEntry(2, "other", 1 << 20, (), owner=LABEL)


def test_a_label_that_another_volume_has_is_refused():
    with pytest.raises(Refused) as raised:
        owners.labelled(Catalogue().merged([OTHER]), VOLUME, LABEL)
    assert raised.value.code == "VOLUME_EXISTS"


def test_the_label_of_a_deleted_volume_is_free():
    catalogue = Catalogue().merged([replace(OTHER, is_deleted=True)])
    assert owners.labelled(catalogue, VOLUME, LABEL).owner == LABEL


def test_giving_a_volume_its_own_label_changes_nothing():
    assert owners.labelled(Catalogue().merged([OTHER]), OTHER, LABEL) == OTHER


@pytest.mark.parametrize("label", ["/a", "a b", "a\n", "ä", "a" * 256])
def test_a_malformed_label_is_refused(label):
    with pytest.raises(UsageError):
        owners.labelled(Catalogue(), VOLUME, label)


@pytest.mark.parametrize("label", ["a", ""])
def test_the_last_label_outlasts_a_write_that_drops_it(label):
    first = replace(owners.labelled(Catalogue(), VOLUME, "z"), counter=1)
    second = replace(owners.labelled(Catalogue(), first, label), counter=2)
    for copies in itertools.permutations([first, second, replace(VOLUME, counter=3)]):
        assert Catalogue().merged(copies).volumes[1] == replace(second, counter=3)


def test_a_labelled_entry_has_the_format_that_older_releases_run():
    assert json.loads(encoding.encode(OTHER))["format"] == FORMAT_VERSION


def test_the_listing_has_only_live_volumes_with_a_label():
    deleted = VolumeEntry(3, "deleted", 1 << 20, (), owner="a", is_deleted=True)
    listed = owners.listing(Catalogue().merged([VOLUME, OTHER, deleted]))
    assert [each["name"] for each in listed] == ["other"]
