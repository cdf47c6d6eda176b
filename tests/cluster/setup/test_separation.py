"""Data that must stay off an over-committed filesystem is found there."""

from pathlib import Path

import pytest

from repl.attach.host.mounts import Mount
from repl.cluster.setup import files, separation
from repl.config.settings import load_config
from repl.messages.errors import Refused

CONFIGURATION = """
node = {{ name = "alpha", state_dir = "{root}/state", listen = "127.0.0.1:7790", insecure = true }}
nbd = {{ socket = "/run/nbd.sock" }}
failover = {{ engine = "etcd", endpoints = {voters} }}
cluster = {{ backings = "{root}/srv", overcommit = {ratio} }}
"""


@pytest.fixture
def root(tmp_path):
    (tmp_path / "srv").mkdir()
    return tmp_path.resolve()


@pytest.fixture
def table(root, monkeypatch):
    mounts = [Mount("/", "ext4", "/dev/a", "8:0"), Mount(f"{root}/srv", "xfs", "/dev/b", "8:16")]
    monkeypatch.setattr(separation, "_mount_table", lambda: mounts)
    return mounts


def config_with(root, ratio=2):
    path = Path(root, files.CONFIGURATION)
    path.parent.mkdir(parents=True, exist_ok=True)
    voters = [f"http://127.0.0.1:{port}" for port in (1, 2, 3)]  # nothing connects to them
    path.write_text(CONFIGURATION.format(root=root, ratio=ratio, voters=voters))
    return load_config(path)


def conflicting(config):
    return [each.what for each in separation.conflicts(config)][:1]


def test_a_filesystem_with_only_backings_has_no_conflict(root, table):
    assert conflicting(config_with(root)) == []


def test_a_bind_mount_does_not_hide_the_state(root, table):
    table.append(Mount(f"{root}/state", "xfs", "/dev/b", "8:16"))
    assert conflicting(config_with(root)) == [separation.STATE_DIR]


def test_datasets_of_one_zfs_pool_share_their_space(root, table):
    table[:] = [
        Mount("/", "zfs", "tank/root", "0:30"),
        Mount(f"{root}/srv", "zfs", "tank/vm", "0:31"),
    ]
    assert conflicting(config_with(root)) == [separation.STATE_DIR]


def test_a_reload_does_not_overcommit_the_disk_of_a_voter(root, table):
    table.append(Mount(f"{root}/var", "xfs", "/dev/b", "8:16"))
    (root / files.VOTER_LOG).mkdir(parents=True)
    with pytest.raises(Refused) as refusal:
        separation.check_change(config_with(root, 1), config_with(root))
    assert refusal.value.code == separation.CODE


def test_a_new_voter_is_refused_on_an_overcommitted_disk(root, table):
    table.append(Mount(f"{root}/var", "xfs", "/dev/b", "8:16"))
    separation.check_voter(config_with(root, 1), root)
    with pytest.raises(Refused):
        separation.check_voter(config_with(root), root)


def test_the_report_tells_a_mount_below_the_disk_from_the_disk(root, table):
    table.append(Mount(f"{root}/srv/other", "ext4", "/dev/c", "8:32"))
    assert separation.map_of([f"{root}/srv"], []) == {
        f"{root}/srv": True,
        f"{root}/srv/other": False,
    }
