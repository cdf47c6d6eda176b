"""A new volume that is to be mounted needs a filesystem."""

import pytest

from repl.cluster.catalogue.model.entries import Creation
from repl.cluster.catalogue.requests import orders
from repl.messages.errors import Refused
from tests.cluster.catalogue.three import GIB, Cluster


def create(creation, *changes):
    cluster = Cluster()
    order = orders.NewVolume("db", GIB, creation, changes, source_nodes=["a"])
    return orders.create(cluster.view, order, "a", cluster.random_id)


@pytest.mark.parametrize("change", ["start+=mount:/srv/db", 'start+={ service = "mount:/srv/db" }'])
def test_mount_of_a_blank_volume_is_refused(change):
    with pytest.raises(Refused) as refusal:
        create(Creation(), change)
    assert refusal.value.code == "UNFORMATTED"


@pytest.mark.parametrize("creation", [Creation("ext4"), Creation(source="r0@first")])
def test_mount_is_accepted_with_a_filesystem_or_a_copy(creation):
    assert create(creation, "start+=mount:/srv/db").settings["start"] == ["mount:/srv/db"]


def test_other_services_need_no_filesystem():
    assert create(Creation(), "start+=device").settings["start"] == ["device"]
