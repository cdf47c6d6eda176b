"""Whether a holder's device that exists already counts as the volume's."""

from types import SimpleNamespace

import pytest

from repl.attach.holding import AnyVolumes
from repl.attach.registry import Folder
from repl.messages.errors import Refused
from tests.cli import recorded

DEVICES_ID = "00000000000000aa"


@pytest.fixture(autouse=True)
def device(monkeypatch):
    record = SimpleNamespace(
        volume="r0",
        device="/dev/nbd0",
        holder=1,
        volume_id=DEVICES_ID,
        guardian=SimpleNamespace(alive=True),
    )
    monkeypatch.setattr(Folder, "load", lambda _folder: record)


def confirm(present_id, id_in_catalogue=""):
    """Confirm the device on a node without a replica, which has the hold of the same number."""
    volume = recorded.volume(volume_id=present_id, holder={"node": "gamma", "number": 1})
    client = SimpleNamespace(
        socket_path="/run/repl/repld.sock",
        status=lambda: {"node": "gamma", "volumes": []},
        volume=lambda _name: volume,
        require_same=lambda _name: None,
        run=lambda _route, timeout_s: {"volume_id": id_in_catalogue},
    )
    AnyVolumes(client, hold=True).confirm_device("r0")


def test_the_device_of_the_present_volume_is_accepted():
    confirm(DEVICES_ID)


def test_the_device_of_an_earlier_volume_of_that_name_is_refused():
    with pytest.raises(Refused, match="Cannot attach r0"):
        confirm("00000000000000bb")


def test_the_catalogue_decides_if_no_replica_tells_an_id():
    confirm("", DEVICES_ID)
    with pytest.raises(Refused, match="Cannot attach r0"):
        confirm("", "00000000000000bb")
