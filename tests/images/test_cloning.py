"""Which settings a clone inherits, and which snapshot it deletes."""

import pytest

from repl.api.cluster_commands import ClusterList
from repl.api.commands import SnapshotDelete
from repl.api.images import temporary_name
from repl.cluster.catalogue.model import keys
from repl.images.cloning import clone, inherited_settings
from repl.messages.errors import Refused

VOLUME_ID = "00000000000000a1"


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


class Copying:
    """The client of a cluster in which the volume `new` is being filled from a snapshot of `vm`."""

    def __init__(self, snapshot):
        self.source = f"vm@{snapshot}"
        self.deleted = []

    def run(self, command, volume="", timeout_s=None):
        if isinstance(command, ClusterList):
            original = {"name": "vm", "id": "1", "settings": {}}
            copy = {"name": "new", "is_creating": True, "source": self.source}
            return {"volumes": [original, copy]}
        if isinstance(command, SnapshotDelete):
            self.deleted.append(command.name)
        return {"volume_id": VOLUME_ID}

    def clone(self):
        clone(self, "vm", "new", lambda _source, _settings: {"done": True}, observer=None)


def test_a_repeated_clone_deletes_the_snapshot_of_the_first():
    snapshot = temporary_name("clone", VOLUME_ID)
    cluster = Copying(snapshot)
    cluster.clone()
    assert cluster.deleted == [snapshot]


@pytest.mark.parametrize("suffix", ["", "-01234567"])
def test_a_clone_does_not_take_a_users_snapshot_for_its_own(suffix):
    cluster = Copying(f"temporary-clone-0123456789abcdef{suffix}")
    with pytest.raises(Refused, match="Cannot create new"):
        cluster.clone()
    assert cluster.deleted == []
