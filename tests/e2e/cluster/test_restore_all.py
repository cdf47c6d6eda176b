"""A cluster is lost, and one command brings its volumes back."""

import contextlib
import json
import subprocess
import sys

import pytest

from tests.e2e.snapshots import steps
from tests.support import minio
from tests.support.attached import own_mounts
from tests.support.daemon import MIB, wait_for
from tests.support.immutable import make_removable
from tests.support.listing import ctl, listed, wait_all_up, wait_healthy
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow

SECRET = "sesame-4711"


@contextlib.contextmanager
def cluster(folder, store):
    """Yield the first node of a blank cluster that names the store `far`, and all its nodes."""
    table = [f'{key} = "{value}"' for key, value in store.items()]
    with Nodes.make(3, cluster=(f'commands = "{folder}"', "[stores.far]", *table)) as nodes:
        nodes.start()
        wait_all_up(nodes.all)
        yield nodes.all[0], nodes


def read(nodes, name):
    return steps.read(nodes[wait_healthy(nodes.all[0], name)["primary"]], name)


def fill(nodes, name, *settings, size_mib=4):
    ctl(nodes.all[0], "create", name, f"{size_mib}MiB", *settings)
    primary = nodes[wait_healthy(nodes.all[0], name)["primary"]]
    content = steps.write(primary, (4096, (size_mib - 2) * MIB), volume=name)
    ctl(primary, "backup", "create", name, "far")
    return content


def by_name(reply):
    return {each["volume"]: each for each in reply["volumes"]}


def test_five_volumes_come_back_from_s3_with_one_command(tmp_path):
    program, log = tmp_path / "program", tmp_path / "log"
    program.write_text(f'#!/bin/sh\necho "$@" >> {log}\n')
    program.chmod(0o755)
    settings = {
        "a": (),
        "b": ("snapshots.daily=3", "resync_rate_limit=50MiB/s"),
        "c": (f"start+=command:{program}",),
        "d": (f'snapshot_before=["{program}", "{SECRET}"]',),
        "e": ("backup.store=far", "backup.every=366d", "backup.keep={ daily = 2 }"),
    }
    with minio.running(tmp_path) as credentials:
        store = {"url": f"s3://{minio.BUCKET}/all", "key_file": tmp_path / "key"}
        store["credentials_file"] = credentials
        with cluster(tmp_path, store) as (alpha, nodes):
            ctl(alpha, "backup", "init", "far")
            ctl(alpha, "backup", "upgrade", "far")
            sizes = {"a": 32}
            contents = {
                name: fill(nodes, name, *words, size_mib=sizes.get(name, 4))
                for name, words in settings.items()
            }
            before = {name: listed(alpha, name)["settings"] for name in settings}
        log.unlink()
        with cluster(tmp_path, store) as (alpha, nodes):
            words = ["--socket", str(alpha.control), "backup", "restore", "--all", "far"]
            with subprocess.Popen([sys.executable, "-m", "repl.cli.main", *words]) as process:
                try:
                    alpha.wait_volume(
                        lambda v: v.get("nbd", {}).get("bytes_written"), "is begun", "a", 120
                    )
                finally:
                    process.kill()
            found = by_name(ctl(alpha, *words[2:]))
            assert {name: read(nodes, name) for name in settings} == contents
            assert [name for name in settings if found[name]["off"]] == ["c", "d", "e"]
            assert not log.exists() and SECRET not in json.dumps(found)

            contents["b"] = steps.write(alpha, (0, 4096), volume="b")
            ctl(alpha, "move", "c", "--from", "alpha")
            found = by_name(ctl(alpha, *words[2:], "--enable", exit_status=5))
            assert not any(each["changed"] for each in found.values())
            after = {name: listed(alpha, name)["settings"] for name in settings}
            assert after == before | {"d": {}} and "start" in log.read_text()
            alpha.wait_volume(lambda v: v["backup"]["last_id"], "is backed up", "e")
            ctl(alpha, *words[2:])
            assert {name: read(nodes, name) for name in settings} == contents
            assert ctl(alpha, "backup", "list", "far")["warnings"] == []


def test_each_volume_that_needs_a_decision_gets_one_and_the_others_come_back(tmp_path):
    with cluster(tmp_path, {"url": tmp_path / "store"}) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        rotten = fill(nodes, "rotten")
        for chunk in (tmp_path / "store").glob("chunks/*/*"):
            if rotten[MIB : MIB + 64] in chunk.read_bytes():
                chunk.unlink()
        contents = {name: fill(nodes, name) for name in ("back", "taken", "twice")}
        ids = {
            each["volume"]: each["id"] for each in ctl(alpha, "backup", "list", "far")["backups"]
        }
        chosen, taken = ids["twice"], ids["taken"]
        ctl(alpha, "delete", "back", "--confirm", "back")
        ctl(alpha, "undelete", "back")
        wait_healthy(alpha, "back")
        first = next(
            b for b in ctl(alpha, "backup", "list", "far")["backups"] if b["volume"] == "back"
        )
        made = ctl(alpha, "backup", "create", "back", "far")
        assert (made["parent_line"], made["base"]) == (first["line"], first["id"])
    with cluster(tmp_path, {"url": tmp_path / "store"}) as (alpha, nodes):
        fill(nodes, "twice")
        assert ctl(alpha, "backup", "prune", "far", "--keep-last", "1")["deleted"] == []
    with cluster(tmp_path, {"url": tmp_path / "store"}) as (alpha, nodes):
        # The write and the restore below need the primary on alpha.
        ctl(alpha, "create", "taken", "4MiB", "--nodes=alpha,beta")
        other = steps.write(alpha, (3 * MIB, 4096), volume="taken")
        ctl(alpha, "create", "back", "4MiB", "--nodes=alpha,beta")
        for name in ("back", "taken"):  # as a schedule would
            ctl(alpha, "backup", "create", name, "far")
        found = by_name(ctl(alpha, "backup", "restore", "--all", "far", exit_status=5))
        assert {name: each["error"] and each["error"]["code"] for name, each in found.items()} == {
            "back": None,
            "rotten": "BACKUP_DAMAGED",
            "taken": "VOLUME_EXISTS",
            "twice": "LINES_COMPETE",
        }
        assert read(nodes, "taken") == other
        ctl(alpha, "backup", "restore", "far", taken, "--volume", "taken", "--confirm", "taken")
        for _ in range(2):
            again = ("backup", "restore", "--all", "far", chosen, "--salvage")
            assert by_name(ctl(alpha, *again, exit_status=10))["rotten"]["salvaged"]
        contents["rotten"] = rotten[:MIB] + bytes(MIB) + rotten[2 * MIB :]
        assert {name: read(nodes, name) for name in contents} == contents
        # A backup of the salvaged data must not inherit the lost chunk.
        made = wait_for(lambda: ctl(alpha, "backup", "create", "rotten", "far"))
        ctl(alpha, "backup", "restore", "far", made["id"], str(tmp_path / "image"))
        assert (tmp_path / "image").read_bytes() == contents["rotten"]


def test_a_mounted_filesystem_comes_back_with_its_files(tmp_path):
    place, store = tmp_path / "mounted", {"url": tmp_path / "store"}

    def stop(alpha):
        ctl(alpha, "services", "stop", "fs")
        make_removable(tmp_path)

    with own_mounts():
        with cluster(tmp_path, store) as (alpha, _nodes):
            ctl(alpha, "backup", "init", "far", "--no-key")
            ctl(alpha, "create", "fs", "16MiB", "--mkfs=ext4", f"--mount={place}")
            (place / "file").write_text("the only copy")
            ctl(alpha, "backup", "create", "fs", "far")
            stop(alpha)
        place.rmdir()
        with cluster(tmp_path, store) as (alpha, _nodes):
            assert not ctl(alpha, "backup", "restore", "--all", "far", "--enable")["volumes"][0][
                "off"
            ]
            assert (place / "file").read_text() == "the only copy"
            stop(alpha)
