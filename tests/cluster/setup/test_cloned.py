"""`cluster join --cloned` on installations for loopback, whose machines are made up."""

import fcntl
import itertools
import os

import pytest

from repl.attach.host.host import Host
from repl.attach.host.mounts import Mount
from repl.cluster.setup import cloned, files, home, membership, standing
from repl.config import disk_marks
from repl.config.settings import load_config
from repl.system import machine
from repl.system.machine import Hardware
from tests.support.cluster import contents, done, install_programs, loopback_addresses, refusal


class Site:
    """Alpha's installation with a replica and a voter's data, and a bundle for gamma."""

    def __init__(self, tmp_path, monkeypatch):
        self._monkeypatch = monkeypatch
        alpha, beta, witness, self._gamma = loopback_addresses(4)
        self.folder = tmp_path / "cluster"
        self.root = tmp_path / "root"
        self.bundle = self.folder / "gamma.tgz"
        done("init", self.folder, f"alpha={alpha}", f"beta={beta}", f"witness={witness}")
        done("add", f"gamma={self._gamma}", "--dir", self.folder)
        self.become("original", alpha)

    def install(self, name="alpha"):
        done("join", self.folder / f"{name}.tgz", "--root", self.root)
        files.write(self.root / files.VOTER_LOG / "0.wal", b"votes")
        if name == "alpha":
            config = self.config()
            facts = home.read_facts(config, None, True)
            home.save(config, standing.home_of("alpha", None, facts))
            files.write(self.root / "var/lib/repl/volumes/r0.meta", b"metadata")
            files.write(self.root / "srv/repl/r0.0123abcd.img", b"data")

    def become(self, name, address=None):
        hosts = {address or self._gamma}
        self._monkeypatch.setattr(machine, "has_host", lambda host, _scope=0: host in hosts)
        self._monkeypatch.setattr(machine, "read_hardware", lambda: Hardware(name, (name,)))

    def config(self):
        return load_config(self.root / files.CONFIGURATION)

    def command(self):
        return "join", "--cloned", self.bundle, "--root", self.root

    def kept(self, name="alpha"):
        """Return the files that are set aside, by their former paths."""
        part = f"cloned-from-{name}/"
        found = contents(self.root)
        return {path.replace(part, ""): data for path, data in found.items() if part in path}

    def own_files(self):
        return {p: data for p, data in contents(self.root).items() if "systemd" not in p}


@pytest.fixture
def site(tmp_path, monkeypatch):
    async def nothing(*_arguments):
        return False

    monkeypatch.setattr(membership, "has_voted", nothing)
    monkeypatch.setenv("PATH", f"{install_programs(tmp_path / 'bin')}:{os.environ['PATH']}")
    monkeypatch.setattr("repl.cluster.setup.host.etcd_version", lambda: (3, 5))
    return Site(tmp_path, monkeypatch)


@pytest.fixture
def clone(site):
    site.install()
    site.become("clone")
    return site


def test_a_clone_keeps_every_file_of_its_original(clone):
    before = clone.own_files()
    assert len(done(*clone.command())["set_aside"]) == 4
    assert clone.kept() == before


def test_a_clone_becomes_a_blank_node_without_a_voter(clone):
    done(*clone.command())
    config = clone.config()
    assert config.node.name == "gamma"
    assert os.listdir(config.node.state_dir) == ["cloned-from-alpha"]
    assert not (clone.root / files.VOTER_SCRIPT).exists()
    assert not (clone.root / files.VOTER_LOG).exists()
    assert disk_marks.check(config.node.state_dir, "gamma", config.cluster.backings)[0] == "ok"


def test_a_second_run_changes_nothing(clone):
    done(*clone.command())
    before = contents(clone.root)
    done(*clone.command())
    assert contents(clone.root) == before


@pytest.mark.parametrize("has_lost_address", [False, True])
def test_the_real_node_refuses(site, has_lost_address):
    site.install()
    if has_lost_address:
        site.become("original")
    before = contents(site.root)
    assert refusal(*site.command()) == "CLUSTER_NOT_CLONED"
    assert contents(site.root) == before


def test_a_cloned_witness_becomes_a_node(site):
    site.install("witness")
    before = site.own_files()
    site.become("clone")
    done(*site.command())
    assert site.kept("witness") == before


def test_a_clone_whose_daemon_runs_refuses(clone):
    with open(clone.root / "var/lib/repl/repld.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        before = contents(clone.root)
        assert refusal(*clone.command()) == "STATE_DIR_IN_USE"
    assert contents(clone.root) == before


def test_a_backing_that_the_original_uses_on_a_shared_disk_stays_in_place(clone):
    with open(clone.root / "srv/repl/r0.0123abcd.img") as backing:
        fcntl.flock(backing, fcntl.LOCK_EX)
        before = contents(clone.root)
        assert refusal(*clone.command()) == "BACKING_IN_USE"
    assert contents(clone.root) == before


@pytest.mark.parametrize("folder", ["srv", "srv/repl", "var/lib/repl"])
def test_files_on_a_network_filesystem_stay_in_place_while_the_original_is_down(
    clone, monkeypatch, folder
):
    share = Mount(str(clone.root / folder), "nfs4", "files:/alpha", "0:99")
    table = [*Host().mounts(), share]
    monkeypatch.setattr(Host, "mounts", lambda _host: table)
    before = contents(clone.root)
    assert refusal(*clone.command()) == "BACKING_IN_USE"
    assert contents(clone.root) == before


def interrupt(clone, monkeypatch, moves):
    """Run the command, and fail it after that many files have moved."""
    counter = itertools.count()
    move = cloned._move

    def fail_later(*arguments):
        if next(counter) == moves:
            raise OSError(5, "Input/output error")
        move(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(cloned, "_move", fail_later)
        assert refusal(*clone.command()) == "CLUSTER_FILE"


def test_a_conversion_that_is_interrupted_after_every_file_ends_as_any_other(clone, monkeypatch):
    before = clone.own_files()
    for moves in range(len(cloned._old_paths(clone.root, clone.config()))):
        interrupt(clone, monkeypatch, moves)
    done(*clone.command())
    assert clone.kept() == before


def test_half_a_clone_has_no_configuration_to_start_with(clone, monkeypatch):
    interrupt(clone, monkeypatch, 1)
    assert not (clone.root / files.CONFIGURATION).exists()


def test_half_a_clone_refuses_a_plain_join(clone, monkeypatch):
    interrupt(clone, monkeypatch, 6)
    assert refusal("join", clone.bundle, "--overwrite", "--root", clone.root) == "CLUSTER_CONFLICT"
