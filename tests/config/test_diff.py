"""Every key is classified, and a running volume keeps exactly the values that cannot change."""

from dataclasses import replace

import pytest

from repl.config.diff import EFFECTS, Effect, as_running, changes, waiting_leases
from repl.config.schema import NamedTables, Table
from repl.config.settings import SCHEMA, load_config
from repl.node.worker_settings import WorkerSettings

TEXT = """
[node]
name = "alpha"
listen = "127.0.0.1:7790"
[nbd]
socket = "/run/nbd.sock"
[peers.beta]
address = "127.0.0.1:7791"
[volumes.r0]
size = "1GiB"
backing = "/srv/r0.img"
peers = ["beta"]
"""


def keys_of(table, prefix=""):
    """Yield each key, and each table that can be absent."""
    for key in table.keys:
        name, kind = prefix + key.name, key.kind
        if isinstance(kind, NamedTables):
            yield f"{name}.*"
            yield from keys_of(kind.table, f"{name}.*.")
        elif isinstance(kind, Table):
            yield from [name] if key.default is None else []
            yield from keys_of(kind, f"{name}.")
        else:
            yield name


@pytest.fixture
def load(tmp_path):
    def load(text):
        (tmp_path / "repld.toml").write_text(text)
        return load_config(tmp_path / "repld.toml")

    return load


def test_every_key_says_when_it_takes_effect():
    assert set(keys_of(SCHEMA)) == set(EFFECTS)


def test_only_the_lease_and_a_volumes_own_keys_can_wait_for_its_start():
    waiting = [key for key, effect in EFFECTS.items() if effect in (Effect.VOLUME, Effect.GROW)]
    assert [key for key in waiting if not key.startswith("volumes.*.")] == ["failover.lease_s"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("# a comment\n" + TEXT.replace('"1GiB"', '"1024MiB"') + 'alone = "continue"', []),
        (
            TEXT.replace('address = "127.0.0.1:7791"', 'addresses = ["127.0.0.1:1", "[::1]:2"]'),
            [("peers.beta.address", Effect.LIVE, "127.0.0.1:7791", "127.0.0.1:1, [::1]:2")],
        ),
        (TEXT + "[nbd.limits]\nclients = 3", [("nbd.limits.clients", Effect.LIVE, "256", "3")]),
        (
            TEXT + "snapshots = { hourly = 24, daily = 7 }",
            [("volumes.r0.snapshots", Effect.LIVE, "", "hourly = 24, daily = 7")],
        ),
        (TEXT + "lane = false", [("volumes.r0.lane", Effect.LIVE, "true", "false")]),
        (TEXT + "spin = false", [("volumes.r0.spin", Effect.VOLUME, "true", "false")]),
        (TEXT + 'start = ["device"]', [("volumes.r0.start", Effect.VOLUME, "", "device")]),
        (TEXT + "[failover]\nlease_s = 3", [("failover.lease_s", Effect.VOLUME, "2", "3")]),
        (TEXT.partition("[volumes")[0], [("volumes.r0", Effect.LIVE, "configured", "")]),
    ],
)
def test_changes_are_named_by_their_keys(load, text, expected):
    found = changes(load(TEXT), load(text))
    assert [(each.key, each.effect, each.old, each.new) for each in found] == expected


def test_a_running_volume_keeps_its_peer_and_backing_until_it_starts_again(load):
    running = load(TEXT)
    text = TEXT.replace("beta", "gamma").replace("r0.img", "new.img").replace("1GiB", "2GiB")
    wanted = load(text + 'resync_rate_limit = "1MB/s"')
    config = as_running(wanted, running)
    limited = replace(running.volumes["r0"], resync_rate_bytes_max=10**6, size_bytes=2 << 30)
    assert config.volumes == {"r0": limited}
    assert WorkerSettings.of(config, limited).peer.name == "beta"
    assert as_running(wanted, config) == config
    assert as_running(wanted, config, ["r0"]) == wanted


def test_a_running_volume_keeps_its_lease_until_it_starts_again(load):
    def lease_of_worker(config):
        return WorkerSettings.of(config, config.volumes["r0"]).failover.lease_s

    first, second = (load(f"{TEXT}[failover]\nlease_s = {each}") for each in (3, 4))
    config = as_running(second, as_running(first, load(TEXT)))
    assert lease_of_worker(config) == 2
    assert [(each.volume, each.old, each.new) for each in waiting_leases(config)] == [
        ("r0", "2", "4")
    ]
    assert as_running(second, config, ["r0"]) == second
    assert lease_of_worker(second) == 4
    assert not waiting_leases(as_running(load(TEXT), config))
