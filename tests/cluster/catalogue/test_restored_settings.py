"""An operator's `set` ends the time in which `restore --all` may add settings."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.restored_settings import after_set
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
