"""An adoption never cuts off a backing's data, and never keeps a replica that DRBD gave up.

tests/e2e/manual/test_from_drbd.py repeats the DRBD cases with metadata that DRBD wrote.
"""

import itertools
import json
import os
import struct
import subprocess
from functools import partial

import pytest

from repl.cli.main import main
from repl.disk.replica.open import adopt_replica
from repl.messages.errors import Refused
from tests.support.attached import partition_table

MIB = 1 << 20
#: XFS makes nothing smaller. The files are sparse.
DATA_BYTES = 300 * MIB
DRBD_METADATA_BYTES = 48 << 10
BACKING_BYTES = DATA_BYTES + DRBD_METADATA_BYTES
UP_TO_DATE, OUTDATED, INCONSISTENT = 0x91, 0x81, 0x90


def put(offset, data, path):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def mkfs(line, path):
    environment = {"PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}
    subprocess.run(line.format(path).split(), check=True, env=environment)


def drbd(magic=0x8374026B, flags=UP_TO_DATE):
    bitmap_sectors = (4096 - DRBD_METADATA_BYTES) // 512
    superblock = struct.pack(">Q48xII12xi", DATA_BYTES // 512, flags, magic, bitmap_sectors)
    return partial(put, BACKING_BYTES - 4096, superblock)


def gpt(sector_bytes):
    return partial(
        put, sector_bytes, struct.pack("<8s24xQ", b"EFI PART", DATA_BYTES // sector_bytes - 1)
    )


CONTENTS = {
    "drbd-8": drbd(),
    "drbd-8.4-attached": drbd(0x8374026C),
    "drbd-9": drbd(0x8374026D),
    "ext2": partial(mkfs, "mkfs.ext2 -q -b 1024 -N 64 {} 300M"),
    "ext4": partial(mkfs, "mkfs.ext4 -q -b 4096 -O 64bit,^has_journal {} 300M"),
    "xfs": partial(mkfs, "mkfs.xfs -q -d size=300m {}"),
    "btrfs": partial(put, 0x10040, struct.pack("<8s137xQ", b"_BHRfS_M", DATA_BYTES)),
    "lvm": partial(put, 512, struct.pack("<8s16x8s32xQ", b"LABELONE", b"LVM2 001", DATA_BYTES)),
    "gpt": gpt(512),
    "gpt-4k": gpt(4096),
    "dos": partial(put, 0, partition_table(MIB, DATA_BYTES - 2 * MIB)),
}


@pytest.fixture
def backing(tmp_path):
    path = tmp_path / "r0.img"
    path.touch()
    os.truncate(path, BACKING_BYTES)
    return path


def adopt(backing, size_bytes, *, discard=False):
    """Return the code of the refusal, or else the codes of the warnings about the backing."""
    state_dir, ids = backing.with_name("state"), itertools.count(1)
    arguments = (str(state_dir), "r0", size_bytes, str(backing), (), lambda: next(ids))
    try:
        store = adopt_replica(*arguments, discard=discard)
    except Refused as refusal:
        assert not list(state_dir.rglob("*.meta")), "the next adoption would not be checked"
        return refusal.code
    store.close()
    return {code for code, _ in store.warnings if code.startswith("BACKING_")}


def warnings_of_config_check(backing, size_bytes, capsys):
    config = backing.with_name("repld.toml")
    config.write_text(
        '[node]\nname = "alpha"\n[nbd]\nsocket = "/run/nbd.sock"\n'
        f'[volumes.r0]\nsize = {size_bytes}\nbacking = "{backing}"\npeers = []\n'
    )
    assert main(["--json", "config", "check", str(config)]) == 0
    return " ".join(json.loads(capsys.readouterr().out)["warnings"])


@pytest.mark.parametrize("kind", CONTENTS)
def test_volume_must_reach_the_end_of_the_data(backing, kind, capsys):
    CONTENTS[kind](backing)
    assert adopt(backing, DATA_BYTES - 4096) == "ADOPT_SIZE"
    assert f"volumes.r0.size to {DATA_BYTES} " in warnings_of_config_check(backing, MIB, capsys)
    assert "volumes.r0.size" not in warnings_of_config_check(backing, DATA_BYTES, capsys)
    assert adopt(backing, DATA_BYTES) == {"BACKING_DRBD" if "drbd" in kind else "BACKING_LARGER"}


@pytest.mark.parametrize(
    ("flags", "size_bytes", "discard", "outcome"),
    [
        (UP_TO_DATE, DATA_BYTES + 4096, False, "ADOPT_SIZE"),
        (UP_TO_DATE, BACKING_BYTES, False, "ADOPT_SIZE"),
        (OUTDATED, DATA_BYTES, False, "ADOPT_STALE"),
        (INCONSISTENT, DATA_BYTES, False, "ADOPT_STALE"),
        (INCONSISTENT, DATA_BYTES, True, {"BACKING_DRBD"}),
        (UP_TO_DATE, MIB, True, {"BACKING_DRBD"}),
        (UP_TO_DATE, DATA_BYTES + 4096, True, set()),
    ],
)
def test_drbds_metadata_decides_an_adoption_but_no_discard(
    backing, flags, size_bytes, discard, outcome
):
    drbd(flags=flags)(backing)
    assert adopt(backing, size_bytes, discard=discard) == outcome


def test_header_that_exceeds_its_own_backing_prevents_no_adoption(backing):
    CONTENTS["gpt"](backing)
    os.truncate(backing, 2 * MIB)
    assert adopt(backing, MIB) == {"BACKING_LARGER"}


@pytest.mark.parametrize("flags", [UP_TO_DATE, OUTDATED])
def test_config_check_names_no_command_that_erases_a_running_drbds_metadata(backing, flags, capsys):
    drbd(flags=flags)(backing)
    warnings = warnings_of_config_check(backing, DATA_BYTES, capsys)
    assert "DRBD" in warnings and "wipefs" not in warnings
