"""The dump shows facts, history and maps, beside a running worker and without touching a byte."""

from __future__ import annotations

import itertools
import json
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from repl.core.model.lineage import Generation, Origin
from repl.core.model.outbox import Commit, MapName, MapPage
from repl.disk.replica.metadata.dump import RUNS_SHOWN, dump_json, dump_text
from repl.disk.replica.open import ReplicaFiles, open_replica
from repl.messages.errors import NoSuchThing, Refused

SIZE_BYTES = 64 << 20
GENERATION = Generation(3, 77, 9, (9, 12), True, Origin.PEER_DEAD, 1_700_000_000, "by an operator")


@pytest.fixture
def files(tmp_path: Path) -> Iterator[ReplicaFiles]:
    ids = itertools.count(50)
    opened = open_replica(
        str(tmp_path), "r0", SIZE_BYTES, str(tmp_path / "r0.img"), ("beta",), lambda: next(ids)
    )
    bits = bytearray(4032)
    for byte in range(2 * RUNS_SHOWN):
        bits[byte] = 0b110
    record = replace(opened.record, lineage=(GENERATION,), clean=False, boot_id="boot-1")
    page = MapPage(MapName.DIRTY, "beta", 0, bytes(bits))
    opened.metadata.carry_out(opened.metadata.prepare(Commit(1, record, [page])))
    yield opened
    opened.close()


def test_the_object_holds_everything_while_the_replica_is_open(
    files: ReplicaFiles, tmp_path: Path
) -> None:
    before = Path(tmp_path / "volumes" / "r0.meta").read_bytes()
    found = dump_json(str(tmp_path), "r0")
    assert json.loads(json.dumps(found)) == found
    assert found["facts"]["lineage"][0]["id"] == 77
    assert found["facts"]["boot_id"] == "boot-1"
    assert found["dirty"]["beta"]["set_blocks"] == 4 * RUNS_SHOWN
    assert found["dirty"]["beta"]["first_runs"][0] == {"offset": 4096, "length": 8192}
    assert len(found["dirty"]["beta"]["first_runs"]) == RUNS_SHOWN
    assert found["dirty"]["beta"]["more_runs"]
    assert found["maps"]["intents"]["set_blocks"] == 0
    assert found["reports"] == []
    assert Path(tmp_path / "volumes" / "r0.meta").read_bytes() == before


def test_damage_is_in_the_reports(files: ReplicaFiles, tmp_path: Path) -> None:
    path = tmp_path / "volumes" / "r0.meta"
    found = bytearray(path.read_bytes())
    found[found.index(b"REPLPAGE") + 100] ^= 1
    path.write_bytes(found)
    (report,) = dump_json(str(tmp_path), "r0")["reports"]
    assert "beta" in report and report in dump_text(str(tmp_path), "r0")


def test_a_volume_without_metadata_is_named(tmp_path: Path) -> None:
    with pytest.raises(NoSuchThing) as caught:
        dump_json(str(tmp_path), "r9")
    assert caught.value.code == "NO_SUCH_VOLUME"


def test_metadata_that_cannot_be_trusted_is_refused(files: ReplicaFiles, tmp_path: Path) -> None:
    os.truncate(tmp_path / "volumes" / "r0.meta", 100 << 10)
    with pytest.raises(Refused) as caught:
        dump_text(str(tmp_path), "r0")
    assert caught.value.code == "METADATA_CORRUPT"
