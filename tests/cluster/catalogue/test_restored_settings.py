"""An operator's `set` ends the time in which `restore --all` may add settings."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import Catalogue
from repl.cluster.catalogue.recovery.restored_settings import after_set
from tests.cluster.catalogue.test_unusable import Scene

SETTINGS = {"iops_limit": 100, "start": ["mount:/a"]}


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, "backup"),
        ({"settings": SETTINGS | {"start": ["mount:/a", "unit:b"]}}, "backup"),
        ({"settings": {"iops_limit": 100}}, ""),
        ({"settings": {"start": ["mount:/a"]}}, ""),
        ({"settings": SETTINGS | {"writers": "one"}}, ""),
        ({"owner": ""}, ""),
        ({"pvc": "shop/db"}, ""),
    ],
)
def test_only_an_added_service_leaves_the_restore_open(change, expected):
    old = replace(Scene().volume, settings=SETTINGS, owner="label", settings_from="backup")
    assert after_set(old, replace(old, **change), "").settings_from == expected


def test_a_change_by_the_restore_itself_leaves_it_open():
    old = Scene().volume
    assert after_set(old, replace(old, settings=SETTINGS), "backup").settings_from == "backup"


@pytest.mark.parametrize("order", [list, reversed])
def test_an_upgraded_node_takes_the_field_that_its_former_release_has_left_out(order):
    whole = replace(Scene().volume, settings_from="backup")
    copies = [whole, replace(whole, settings_from="")]
    assert Catalogue().merged(order(copies)).volumes[whole.id] == whole


def test_a_later_change_by_an_older_release_ends_the_restore():
    whole = replace(Scene().volume, settings_from="backup")
    later = replace(whole, settings_from="", counter=whole.counter + 1)
    assert Catalogue().merged([whole, later]).volumes[whole.id] == later
