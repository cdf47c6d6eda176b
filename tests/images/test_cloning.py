"""Which settings a clone inherits."""

from repl.cluster.catalogue import keys
from repl.images.cloning import inherited_settings


def inherited(settings, replicas=None):
    return inherited_settings({"settings": settings, "replicas": replicas})


def test_a_clone_keeps_the_tuning_and_the_access_list():
    settings = {"cache": "writeback", "digests": False, "clients": ["a b", "c"]}
    assert keys.edited("new", {}, inherited(settings)) == settings


def test_a_clone_gets_nothing_that_acts_for_the_original():
    settings = {
        "start": ["mount:/srv/db"],
        "snapshots": {"daily": 7},
        "backup": {"store": "far"},
        "snapshot_before": ["/bin/true"],
        "snapshot_after": ["/bin/true"],
        "prefer": "alpha",
    }
    assert keys.edited("new", {}, inherited(settings)) == {}


def test_a_clone_has_as_many_replicas_as_the_original_whatever_the_default():
    assert keys.replicas_in("new", inherited({}), default=3) == 2
    assert keys.replicas_in("new", inherited({}, {"wanted": 3}), default=2) == 3
