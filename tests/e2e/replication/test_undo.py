"""What a split-brain resolution or a full resync overwrites comes back, byte for byte."""

from __future__ import annotations

import json
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.replication.test_split_brain import demote, resolve, wait_split
from tests.support import libnbd
from tests.support.cache_modes import cache_mode, default_cache_only, in_modes  # noqa: F401 (a fixture)
from tests.support.daemon import MIB, Json, Node, VolumeSpec, wait_for
from tests.support.pair import Pair

SIZE_BYTES = 16 * MIB


def write(node: Node, offset: int, length: int) -> None:
    handle = libnbd.load().NBD()
    handle.connect_uri(node.uri())
    handle.pwrite(random.randbytes(length), offset)
    handle.flush()
    handle.shutdown()


@pytest.fixture
def split(request: pytest.FixtureRequest) -> Iterator[tuple[Pair, bytes]]:
    """A pair in a split-brain in which beta is secondary, and the content of beta's replica."""
    with Pair.make((VolumeSpec("r0", SIZE_BYTES, getattr(request, "param", ())),)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        write(pair.alpha, 0, 8 * MIB)
        pair.alpha.ctl_ok("disconnect", "r0")
        write(pair.alpha, MIB, 2 * MIB)
        pair.beta.promote("r0", "--peer-dead", "alpha")
        write(pair.beta, 2 * MIB, 2 * MIB)
        demote(pair.beta)
        pair.alpha.ctl_ok("connect", "r0")
        wait_split(pair)
        yield pair, pair.beta.backing().read_bytes()


def versions(node: Node) -> list[Json]:
    found: list[Json] = json.loads(node.ctl_ok("--json", "undo", "list", "r0"))["versions"]
    return found


def refusal(node: Node, *arguments: str) -> tuple[int, str]:
    done = node.ctl("--json", "undo", *arguments)
    return done.returncode, json.loads(done.stdout)["error"]["code"]


def image(node: Node) -> bytes:
    path = node.folder / "discarded.img"
    path.unlink(missing_ok=True)
    node.ctl_ok("undo", "image", "r0", str(path))
    return path.read_bytes()


@pytest.mark.slow
def test_discarded_version_stays_whole_while_both_roles_write(split: tuple[Pair, bytes]) -> None:
    (pair, discarded), nbd = split, libnbd.load()
    alpha, beta = pair.nodes
    done = alpha.ctl("splitbrain", "resolve", "r0", "--keep", "alpha", "--confirm", "r0")
    assert done.returncode == 0 and "UNDO" not in done.stderr
    pair.wait_in_sync()
    write(alpha, 4 * MIB + 100, 70000)
    demote(alpha)
    beta.promote()
    command = ["--socket", str(beta.control), "undo", "export", "r0", str(beta.folder / "u.sock")]
    with subprocess.Popen(
        [sys.executable, "-m", "repl.cli.main", *command], stdout=subprocess.PIPE, text=True
    ) as export:
        try:
            assert export.stdout is not None
            reader = nbd.NBD()
            reader.connect_uri(export.stdout.readline().strip())
            for offset, length in ((0, 4096), (6 * MIB, 4 * MIB), (5 * MIB + 1, 17)):
                write(beta, offset, length)
                assert reader.pread(SIZE_BYTES, 0) == discarded
            assert reader.is_read_only() and image(beta) == discarded
            pair.assert_copies_equal()
            assert beta.volume()["undo"]["whole"] == 1
            assert refusal(beta, "image", "r0", str(beta.backing())) == (5, "UNDO_FILE")
            assert refusal(alpha, "image", "r0", "x") == (4, "NO_SUCH_VERSION")
            assert refusal(beta, "delete", "r0", "1") == (7, "NOT_CONFIRMED")
            beta.ctl_ok("undo", "delete", "r0", "1", "--confirm", "r0")
            write(beta, 12 * MIB, 4096)
            with pytest.raises(nbd.Error):
                reader.pread(4096, 12 * MIB)
            assert export.wait(30) == 5
        finally:
            export.kill()
    assert versions(beta) == []


def test_discarded_version_survives_a_crash_in_the_resync(split: tuple[Pair, bytes]) -> None:
    pair, discarded = split
    pair.alpha.ctl_ok("resync", "r0", "limit", "500kB/s")
    resolve(pair.beta, "alpha")
    wait_for(lambda: pair.beta.backing().read_bytes() != discarded, what="the resync has begun")
    pair.beta.kill()
    assert not pair.copies_equal()
    pair.alpha.ctl_ok("resync", "r0", "limit", "1GB/s")
    pair.beta.start()
    pair.wait_in_sync()
    pair.assert_copies_equal()
    assert image(pair.beta) == discarded


@pytest.mark.slow
@pytest.mark.parametrize("split", [('undo_size = "2MiB"',)], indirect=True, ids=["2MiB"])
@default_cache_only
def test_full_undo_area_is_announced_and_costs_only_the_undo(
    split: tuple[Pair, bytes], tmp_path: Path
) -> None:
    pair, discarded = split
    alpha, beta = pair.nodes
    alpha.ctl_ok("resync", "r0", "limit", "4MB/s")
    done = alpha.ctl("splitbrain", "resolve", "r0", "--keep", "alpha", "--confirm", "r0")
    assert done.returncode == 0 and "NOT ENOUGH SPACE" in done.stderr
    pair.wait_in_sync()
    pair.assert_copies_equal()
    (version,) = versions(beta)
    assert version["state"] == "no-room" and version["used_bytes"] <= 2 * MIB + 65536
    path = tmp_path / "partial.img"
    assert refusal(beta, "image", "r0", str(path)) == (5, "UNDO_PARTIAL")
    advice = beta.ctl_ok("undo", "list", "r0").rpartition("replctl")[2]
    ranges = json.loads(beta.ctl_ok("--json", *advice.replace("FILE", str(path)).split()))
    expected = bytearray(SIZE_BYTES)
    for each in ranges["ranges"]:
        part = slice(each["offset"], each["offset"] + each["length"])
        expected[part] = discarded[part]
    assert ranges["ranges"] and path.read_bytes() == expected


@pytest.mark.slow
@default_cache_only
def test_version_is_whole_after_a_grow_in_the_split_brain_and_a_rename(
    split: tuple[Pair, bytes],
) -> None:
    pair, discarded = split
    alpha, beta = pair.nodes
    advice = json.loads(alpha.ctl("--json", "verify", "r0").stdout)["error"]["next"]
    assert advice.endswith("replctl splitbrain show r0")
    alpha.ctl_ok("volume", "grow", "r0", "+4M")
    write(alpha, SIZE_BYTES, MIB)
    wait_for(lambda: "REPLICA_RESIZED" in beta.log_text(), what="beta follows in the split-brain")
    wait_split(pair)
    alpha.ctl_ok("splitbrain", "resolve", "r0", "--keep", "alpha", "--confirm", "r0")
    pair.wait_in_sync()
    pair.assert_copies_equal()
    demote(alpha)
    beta.write_config(beta.config_text().replace("volumes.r0", "volumes.data"))
    plan = json.loads(beta.ctl_ok("--json", "config", "reload", "--dry-run"))
    assert any("renamed" in note for note in plan["notes"])
    beta.ctl_ok("config", "reload")
    beta.ctl_ok("undo", "image", "data", str(path := beta.folder / "discarded.img"))
    assert path.read_bytes() == discarded + bytes(4 * MIB)


@pytest.mark.slow
@in_modes("restored", ("direct", True), ("writeback", False))
def test_full_resync_keeps_what_it_overwrites(restored: bool) -> None:
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair:
        alpha, beta = pair.nodes
        pair.start_in_sync(primary=alpha)
        write(alpha, 0, 8 * MIB)
        if restored:
            files = [beta.backing(), beta.state_dir / "volumes/r0.meta"]
            beta.stop()
            backup = [path.read_bytes() for path in files]
            beta.start()
            pair.wait_in_sync()
            write(alpha, MIB, MIB)
            beta.stop()
            for path, content in zip(files, backup, strict=True):
                path.write_bytes(content)
            beta.start()
            beta.wait_volume(lambda v: v["peers"][0]["connection_state"] == "refused", "refused")
        else:
            with beta.backing().open("r+b") as backing:
                backing.seek(3 * MIB + 300000)
                backing.write(b"only on beta")
        discarded = beta.backing().read_bytes()
        beta.ctl_ok("resync", "r0", "--full", "--from", "alpha", "--confirm", "r0")
        wait_for(pair.copies_equal, what="the replicas are equal")
        assert image(beta) == discarded != alpha.backing().read_bytes()
