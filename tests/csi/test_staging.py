"""What a stage does with a device that the node has already."""

from types import SimpleNamespace

import pytest

from repl.csi import arguments
from repl.csi.node import NodeService
from repl.messages.errors import Refused


def test_the_mount_of_an_earlier_volume_of_that_name_is_refused(monkeypatch, tmp_path):
    def replctl(*_words):
        raise Refused("This node has no replica of the present db.", code="FORMER_VOLUME")

    cluster = SimpleNamespace(client=SimpleNamespace(socket_path=str(tmp_path / "repld.sock")))
    service = NodeService(cluster, None, SimpleNamespace(replctl=replctl))
    monkeypatch.setattr(arguments, "filesystem_for", lambda _capabilities: "ext4")
    monkeypatch.setattr(service, "_attached", lambda _name: SimpleNamespace())
    monkeypatch.setattr(service, "_mount_at", lambda _path: SimpleNamespace(kind="ext4"))
    monkeypatch.setattr(service, "_targets", lambda _source: ["/pod"])
    capability = SimpleNamespace(mount=SimpleNamespace(mount_flags=[], fs_type=""))
    with pytest.raises(Refused, match="present db"):
        service._stage("db", "/staging", capability)
