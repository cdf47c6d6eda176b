"""What `cluster join` installs under a root, what it keeps, and what it refuses."""

import datetime
import errno
import os
import re
import shutil
import socket
import stat
import subprocess

import pytest

from repl.cli.main import main
from repl.cluster.setup import files, host
from repl.config.settings import load_config
from repl.messages.errors import Refused, ReplError
from repl.system.tls import ca
from tests.cluster.setup.conftest import MACHINES
from tests.support.cluster import contents, done, install_programs, loopback_addresses, refusal
from tests.support.daemon import ROOT

EXISTING = """
[node]
name = "alpha"
listen = "0.0.0.0:7790"
state_dir = "/var/lib/other"
insecure = true
[nbd]
listen = "0.0.0.0:10809"
[peers.beta]
addresses = ["10.0.0.2:7790"]
[volumes.r0]  # a comment
size = "5GiB"
backing = "/dev/vdb"
peers = ["beta"]
start = [{service = "mount:/srv/data", options = "noatime"}, "unit:nfs-server"]
"""


def configure(root, text):
    files.write(root / files.CONFIGURATION, text.encode())


def give_voter_data(root):
    """Leave what a voter leaves after its second start."""
    files.write(root / files.VOTER_LOG / "0.wal", b"votes")
    (root / files.VOTER_PERMIT).unlink()


@pytest.fixture
def programs(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", f"{install_programs(tmp_path / 'bin')}:{os.environ['PATH']}")
    return tmp_path / "bin"


@pytest.fixture
def trial(tmp_path, programs):
    """alpha's bundle and address, of a cluster on loopback."""
    addresses = loopback_addresses(3)
    machines = map("=".join, zip(("alpha", "beta", "witness"), addresses, strict=True))
    return done("init", tmp_path / "trial", *machines)["bundles"]["alpha"], addresses[0]


def test_image_gets_the_shipped_units_and_its_own_paths(folder, root):
    joined = done("join", folder / "alpha.tgz", "--root", root)
    assert joined["started"] == [] and joined["volumes"] == ["r0"]
    installed = contents(root)
    for name in (
        "repld.service",
        "repl-voter.service",
        "repl-mount@.service",
        "repl-mounts.target",
    ):
        assert installed[f"{files.UNITS}/{name}"] == (ROOT / "deploy/systemd" / name).read_bytes()
    assert not [name for name, data in installed.items() if bytes(root) in data]
    modes = {name: stat.S_IMODE((root / name).stat().st_mode) for name in installed}
    assert [mode for name, mode in modes.items() if name.endswith(".key")] == [0o600] * 2
    assert modes[files.GENERATOR] == 0o755
    (enable,) = joined["commands"]
    assert f"--root={root} " in enable
    subprocess.run(enable, shell=True, check=True, capture_output=True)
    wanted = os.listdir(root / files.UNITS / "multi-user.target.wants")
    assert sorted(wanted) == [files.VOTER_UNIT, files.DAEMON_UNIT]


def test_image_with_the_package_gets_no_copies_of_its_units(folder, root):
    install_programs(root / "usr/bin")
    shutil.copytree(ROOT / "deploy/systemd", root / "usr/lib/systemd/system")
    (enable,) = done("join", folder / "alpha.tgz", "--root", root)["commands"]
    assert not (root / "etc/systemd").exists()
    subprocess.run(enable, shell=True, check=True, capture_output=True)


def test_systemd_accepts_the_units_with_the_real_paths(trial, programs, root):
    done("join", trial[0], "--root", root)
    units = sorted((root / files.UNITS).iterdir())
    commands = [line for unit in units for line in unit.read_text().splitlines()]
    commands = " ".join(line for line in commands if line.startswith("Exec"))
    for name in ("repld", "replctl"):
        assert commands.count(f"{name} ") == commands.count(f"{programs}/{name} ") > 0
    assert f"exec {programs}/etcd " in (root / files.VOTER_SCRIPT).read_text()
    verified = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True)
    said = (verified.stdout + verified.stderr).splitlines()
    assert (verified.returncode, said) == (0, [])


def test_second_join_changes_nothing_and_keeps_the_operators_edits(folder, root):
    done("join", folder / "alpha.tgz", "--root", root)
    give_voter_data(root)
    with (root / files.CONFIGURATION).open("a") as configuration:
        configuration.write("# mine\n[timeouts]\npeer_timeout_s = 9\n")
    (root / files.FRAGMENTS / "r0.toml").unlink()
    before = contents(root)
    for options in ((), ("--overwrite",)):
        assert done("join", folder / "alpha.tgz", "--root", root, *options)["written"] == []
        assert contents(root) == before


def test_existing_pair_needs_the_option_and_keeps_its_volumes(folder, root):
    configure(root, EXISTING)
    before, old = contents(root), load_config(root / files.CONFIGURATION)
    assert refusal("join", folder / "alpha.tgz", "--root", root) == "CLUSTER_CONFLICT"
    assert contents(root) == before
    (backup,) = done("join", folder / "alpha.tgz", "--root", root, "--overwrite")["backups"]
    assert (root / backup).read_text() == EXISTING
    new = load_config(root / files.CONFIGURATION)
    assert (new.volumes, new.nbd, new.node.state_dir) == (old.volumes, old.nbd, "/var/lib/other")
    assert new.failover.engine == "etcd" and new.tls is not None


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_join_keeps_the_operators_comments_and_encoding(folder, root, encoding):
    text = "# Rack 4.\n" + EXISTING.replace("\n[", "\n# Why.\n[")
    configure(root, "")
    (root / files.CONFIGURATION).write_text(text, encoding, newline="\r\n")
    done("join", folder / "alpha.tgz", "--root", root, "--overwrite")
    joined = (root / files.CONFIGURATION).read_bytes().decode(encoding)
    assert joined.startswith("# Rack 4.\r\n") and joined.count("\n") == joined.count("\r\n")
    assert joined.count("# Why.\r\n[") == text.count("# Why.") > 1
    assert load_config(root / files.CONFIGURATION).failover.engine == "etcd"


@pytest.mark.parametrize("is_editable", [True, False])
def test_join_warns_if_it_cannot_keep_the_comments(folder, root, monkeypatch, is_editable):
    text = EXISTING.replace('[peers.beta]\naddresses = ["10.0.0.2:7790"]\n', "")
    configure(root, 'peers = { beta.addresses = ["10.0.9.2", "10.0.1.2"] }' + text)
    if not is_editable:
        monkeypatch.setattr("repl.config.editing._remove", lambda *_: None)
    joined = done("join", folder / "alpha.tgz", "--root", root, "--overwrite")
    assert ("# a comment" in (root / files.CONFIGURATION).read_text()) == is_editable
    assert len(joined["warnings"]) == (0 if is_editable else 1)
    (address,) = load_config(root / files.CONFIGURATION).peers["beta"].addresses
    assert address.host == "10.0.0.2"


@pytest.mark.parametrize(
    ("engine", "links", "are_kept"),
    [("pacemaker", '"10.0.0.2", "10.0.1.2"', True), ("etcd", '"10.0.9.2", "10.0.1.2"', False)],
)
def test_pair_keeps_pacemaker_and_a_second_link(tmp_path, root, engine, links, are_kept):
    done("init", tmp_path / "pair", *MACHINES[:2])
    text = EXISTING.replace('"10.0.0.2:7790"', links).partition("start =")[0]
    configure(root, f'{text}[failover]\nengine = "{engine}"\n')
    done("join", tmp_path / "pair/alpha.tgz", "--root", root, "--overwrite")
    new = load_config(root / files.CONFIGURATION)
    hosts = [address.host for address in new.peers["beta"].addresses]
    assert hosts == (["10.0.0.2", "10.0.1.2"] if are_kept else ["10.0.0.2"])
    assert new.failover.engine == ("pacemaker" if are_kept else "manual")
    assert new.node.listen.is_wildcard


@pytest.mark.parametrize(
    ("text", "code"),
    [
        (EXISTING.replace("alpha", "left"), "CLUSTER_CONFLICT"),
        (EXISTING.replace("beta", "right"), "CLUSTER_CONFLICT"),
        (EXISTING + 'alone = "ask"\n', "CONFIG_INVALID"),
        ("node = 1", "CONFIG_INVALID"),
        ("[node", "CONFIG_INVALID"),
    ],
    ids=["other node", "other peer", "unfit key", "no table", "no TOML"],
)
def test_configuration_that_cannot_be_merged_is_kept_despite_the_option(folder, root, text, code):
    configure(root, text)
    assert refusal("join", folder / "alpha.tgz", "--root", root, "--overwrite") == code
    assert contents(root) == {files.CONFIGURATION: text.encode()}


def test_only_a_newer_bundle_and_the_option_discard_a_voters_data(folder, root, tmp_path):
    bundle, outdated = folder / "witness.tgz", shutil.copy(folder / "witness.tgz", tmp_path)
    done("join", bundle, "--root", root)
    give_voter_data(root)
    done("rebuild", "--dir", folder)
    assert refusal("join", bundle, "--root", root) == "CLUSTER_CONFLICT"
    assert (root / files.VOTER_LOG).exists()
    done("join", bundle, "--root", root, "--overwrite")
    assert not (root / files.VOTER_LOG).exists()
    give_voter_data(root)
    before = contents(root)
    for other in (outdated, folder / "beta.tgz"):
        assert refusal("join", other, "--root", root, "--overwrite") == "CLUSTER_CONFLICT"
    assert contents(root) == before


def test_voter_that_lost_its_data_neither_starts_nor_joins_again(trial, root):
    done("join", trial[0], "--root", root)
    shutil.rmtree(root / files.VOTER_DATA / "member")
    started = subprocess.run(["sh", root / files.VOTER_SCRIPT], capture_output=True, timeout=60)
    assert f"RestartPreventExitStatus={started.returncode}\n" in files.shipped_unit(
        files.VOTER_UNIT
    )
    assert refusal("join", trial[0], "--root", root, "--overwrite") == "CLUSTER_VOTER_LOST"


def test_join_that_runs_out_of_space_can_be_repeated(folder, tmp_path, monkeypatch):
    done("join", folder / "alpha.tgz", "--root", tmp_path / "whole")
    whole, write = contents(tmp_path / "whole"), files.write
    for index, name in enumerate(whole):
        arguments = ("join", folder / "alpha.tgz", "--root", tmp_path / str(index))

        def failing(path, *rest, name=name):
            if str(path).endswith(name):
                raise OSError(errno.ENOSPC, "No space left on device")
            write(path, *rest)

        with monkeypatch.context() as patched:
            patched.setattr(files, "write", failing)
            assert refusal(*arguments) == "CLUSTER_FILE"
        done(*arguments)
        assert contents(tmp_path / str(index)) == whole


def test_missing_etcd_is_found_before_anything_is_written(trial, programs, root, monkeypatch):
    (programs / "etcd").unlink()
    monkeypatch.setenv("PATH", str(programs))
    monkeypatch.setattr(host, "_SYSTEM_PATH", ())
    assert refusal("join", trial[0], "--root", root) == "TOOL_MISSING"
    assert not os.listdir(root)


def pretend_version(programs, version):
    """Replace etcd by a program that prints this version, or else its environment."""
    (programs / "etcd").unlink()
    script = f'#!/bin/sh\n[ "$1" = --version ] || exec env\necho "etcd Version: {version}"\n'
    files.write(programs / "etcd", script.encode(), 0o755)


def test_etcd_that_lacks_the_voters_settings_is_refused(trial, programs, root):
    pretend_version(programs, "3.3.25")
    assert refusal("join", trial[0], "--root", root) == "CLUSTER_ETCD_TOO_OLD"
    assert not os.listdir(root)


@pytest.mark.parametrize(
    ("version", "infix"),
    [("3.4.23", "EXPERIMENTAL_"), ("3.5.16", "EXPERIMENTAL_"), ("3.6.4", ""), ("3.40.0", "")],
)
def test_voter_gets_only_its_versions_name_of_a_renamed_setting(
    trial, programs, root, version, infix
):
    done("join", trial[0], "--root", root)
    pretend_version(programs, version)
    variables = subprocess.check_output(["sh", root / files.VOTER_SCRIPT], text=True).split()
    assert [each for each in variables if "SAN_VERIFICATION" in each] == [
        f"ETCD_{infix}PEER_SKIP_CLIENT_SAN_VERIFICATION=true"
    ]
    assert ("ETCD_CLIENT_CERT_AUTH=true" in variables) == (not infix)


@pytest.mark.parametrize("port", [7790, 7791, 7792])
def test_port_in_use_is_found_before_anything_is_written(trial, root, port):
    with socket.create_server((trial[1], port)):
        assert refusal("join", trial[0], "--root", root) == "ADDRESS_IN_USE"
    assert not os.listdir(root)


def test_clock_that_is_far_behind_is_refused(programs, tmp_path, root, monkeypatch):
    monkeypatch.setattr(ca, "BACKDATED", datetime.timedelta(days=-1))
    done("init", tmp_path / "c", *map("=".join, zip("ab", loopback_addresses(2), strict=True)))
    assert refusal("join", tmp_path / "c/a.tgz", "--root", root) == "CLUSTER_BUNDLE"


def test_bundle_without_a_witness_turns_the_engine_off(folder, tmp_path, root):
    done("join", folder / "alpha.tgz", "--root", root)
    done("init", tmp_path / "pair", *MACHINES[:2])
    done("join", tmp_path / "pair/alpha.tgz", "--root", root, "--overwrite")
    config = load_config(root / files.CONFIGURATION)
    assert config.failover.engine == "manual" and list(config.volumes) == ["r0"]


def test_installation_is_no_cluster_directory(folder, root):
    done("join", folder / "alpha.tgz", "--root", root)
    assert refusal("rebuild", "--dir", root / files.SETTINGS) == "CLUSTER_DIRECTORY"


def test_program_under_a_path_that_a_unit_would_split_is_refused():
    with pytest.raises(Refused):
        host.with_programs("ExecStart=repld --config x\n", {"repld": "/my venv/repld"})


def test_failed_start_names_the_commands_that_are_left():
    with pytest.raises(ReplError) as raised:
        host.run_all([["true"], ["false"], ["echo", "later"]])
    assert raised.value.code == "CLUSTER_START_FAILED"
    assert raised.value.next_step.endswith("false && echo later")


@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_only_a_new_cluster_is_told_to_create_a_volume(tmp_path, root, capsys, is_rebuilt):
    done("init", tmp_path / "c", *MACHINES)
    if is_rebuilt:
        done("rebuild", "--dir", tmp_path / "c")
    assert main(["cluster", "join", str(tmp_path / "c/alpha.tgz"), "--root", str(root)]) == 0
    assert ("replctl create" in capsys.readouterr().err) != is_rebuilt


def test_later_join_keeps_a_lease_that_the_operator_has_changed(folder, root):
    done("join", folder / "alpha.tgz", "--root", root)
    path = root / files.CONFIGURATION
    path.write_text(re.sub("lease_s.*", "lease_s = 0.7", path.read_text()))
    done("rebuild", "beta=10.0.0.9", "--dir", folder)
    done("join", folder / "alpha.tgz", "--root", root, "--overwrite")
    assert load_config(path).failover.lease_s == 0.7
