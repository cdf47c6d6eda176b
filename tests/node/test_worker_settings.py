"""The `settings` message keeps its keys, so that supervisor and worker may be of two releases."""

import dataclasses
import json

from nbdserver.limits import Limits
from repl.config.addresses import Address
from repl.node.worker_settings import WorkerSettings
from tests.node.daemon_parts import configuration

#: As the supervisor of release 0.1.0 sends it to a restarted worker.
MESSAGE = {
    "kind": "settings",
    "node": "alpha",
    "volume": {
        "name": "r0",
        "size_bytes": 1 << 20,
        "backing": "/srv/r0.img",
        "preallocate": True,
        "spin": True,
        "alone": "ask",
        "resync_rate_bytes_max": 5,
        "resync_order": {"paused": True, "rate_limit_bytes_per_s": 0, "by": "", "since_s": None},
        "cut_by": "",
        "lost_writes": False,
    },
    "state_dir": "/var/lib/repl",
    "peer": {"name": "beta", "addresses": ["[fe80::2%eth0]:7790", "b:1"], "fingerprint": "ab"},
    "tls": {"certificate": "/a.crt", "key": "/a.key", "authority": "/ca.crt"},
    "listen_peer_port": 7790,
    "insecure": False,
    "timeouts": {
        "peer_timeout_s": 3.0,
        "reconnect_grace_s": 1.0,
        "connect_timeout_s": 2.0,
        "ping_interval_s": 1.0,
        "worker_timeout_s": 10.0,
        "reconnect_backoff_max_s": 2.0,
    },
    "when_secondary": "hold",
    "nbd_limits": dataclasses.asdict(Limits(clients=3)),
    "nbd_writers": "one",
}


def test_the_message_of_the_first_release_reads_back_unchanged():
    settings = WorkerSettings.from_message(MESSAGE)
    assert settings.peer.addresses[0] == Address("fe80::2%eth0", 7790)
    message = settings.to_message()
    assert message["volume"].pop("export") == "primary"
    assert message["volume"].pop("undo_bytes_max") == 4 << 30
    assert message["volume"].pop("cache") == "writeback"
    assert message["volume"].pop("wide_intents") is True
    assert message["volume"].pop("digests") is True
    assert message["volume"].pop("read_check") == "heal"
    assert message["volume"].pop("lane") is True
    assert message["volume"].pop("resync_priority") == "balanced"
    assert message["volume"].pop("iops_limit") == 0
    assert message["volume"].pop("bandwidth_bytes_max") == 0
    assert message["volume"].pop("snapshot_dir") == ""
    assert message["volume"].pop("unlinked") == ""
    assert (message["volume"].pop("may_create"), message["volume"].pop("volume_id")) == (True, 0)
    assert not any(map(message["volume"].pop, ("is_replacement", "is_move_cancelled")))
    assert message["timeouts"].pop("disk_timeout_s") == 10
    assert {key: message[key] for key in MESSAGE} == MESSAGE
    assert settings.failover.engine == "manual"


def test_settings_survive_the_channel(tmp_path):
    config = configuration(tmp_path, export="any")
    settings = WorkerSettings.of(config, config.volumes["r0"])
    assert settings.volume.export == "any"
    message = json.loads(json.dumps(settings.to_message()))
    assert WorkerSettings.from_message(message) == settings
    assert not message["volume"].keys() & {"resync_order", "cut_by", "lost_writes"}


def test_missing_keys_get_defaults_and_unknown_ones_are_ignored():
    volume = {"name": "r0", "size_bytes": 1 << 20, "backing": "/r0.img", "gone": 1}
    settings = WorkerSettings.from_message(
        {"node": "alpha", "state_dir": "/", "volume": volume, "gone": 1, "nbd_limits": {"gone": 1}}
    )
    assert (settings.peer_names, settings.tls, settings.nbd_limits) == ((), None, Limits())
    assert (settings.volume.spin, settings.nbd_writers) == (False, "many")
