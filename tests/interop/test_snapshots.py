"""QEMU and libnbd's tools read a snapshot and its change map, on either node."""

import json
import random

import pytest

from tests.interop.conftest import tls_pair
from tests.interop.targets import SIZE_BYTES, PairTarget, qemu_name, qemu_objects
from tests.support import libnbd
from tests.support.daemon import MIB

pytestmark = pytest.mark.usefixtures("suite")

MONDAY, TUESDAY = (random.Random(day).randbytes(MIB) for day in range(2))
CONTENT = (MONDAY + bytes(3 * MIB) + TUESDAY).ljust(SIZE_BYTES, b"\0")
NAME, CHANGES = "r0@tuesday", "qemu:dirty-bitmap:monday"


@pytest.fixture(scope="module")
def pair(certificates):
    with tls_pair(certificates) as pair:
        handle = libnbd.load().NBD()
        handle.connect_uri(pair.alpha.uri())
        for name, data, offset in (("monday", MONDAY, 0), ("tuesday", TUESDAY, 4 * MIB)):
            handle.pwrite(data, offset)
            pair.alpha.ctl_ok("snapshot", "create", "r0", name)
        handle.pwrite(b"later" * MIB, MIB // 2)
        handle.shutdown()
        yield pair


@pytest.fixture(params=["primary", "secondary", "tls"])
def export(request, pair, certificates):
    target = PairTarget(pair, certificates / "ann" if request.param == "tls" else None)
    target.node = pair.beta if request.param == "secondary" else pair.alpha
    return target


def test_qemu_img_converts_and_compares_a_snapshot(export, run_tool, tmp_path):
    tls, source, copy = qemu_objects(export), qemu_name(export, "unix", NAME), tmp_path / "copy"
    run_tool("qemu-img", "convert", *tls, "-f", "raw", "-O", "raw", source, copy)
    assert copy.read_bytes() == CONTENT
    run_tool("qemu-img", "compare", *tls, "-f", "raw", "-F", "raw", source, copy)


def test_nbdcopy_copies_a_read_only_snapshot(export, run_tool, tmp_path):
    run_tool("nbdinfo", "--is", "read-only", export.uri(NAME))
    run_tool("nbdcopy", export.uri(NAME), tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == CONTENT


def test_nbdinfo_maps_the_blocks_without_a_digest(pair, run_tool):
    pair.alpha.ctl_ok("verify", "r0")
    handle = libnbd.load().NBD()
    handle.connect_uri(pair.alpha.uri())
    handle.pwrite(bytes(4096), MIB)
    handle.shutdown()
    uri = PairTarget(pair, None).uri(NAME)
    mapped = json.loads(run_tool("nbdinfo", "--map=x-repl:no-digest", "--json", uri))
    assert [(each["offset"], each["length"]) for each in mapped if each["type"]] == [(MIB, 4096)]


def test_both_clients_map_the_changes_since_an_older_snapshot(export, run_tool):
    mapped = json.loads(run_tool("nbdinfo", f"--map={CHANGES}", "--json", export.uri(NAME)))
    assert [(each["offset"], each["length"]) for each in mapped if each["type"]] == [(4 * MIB, MIB)]
    # QEMU shows a dirty range as one without data.
    source = f"driver=nbd,path={export.path},export={NAME},x-dirty-bitmap={CHANGES}"
    mapped = json.loads(run_tool("qemu-img", "map", "--output=json", "--image-opts", source))
    assert [(it["start"], it["length"]) for it in mapped if not it["data"]] == [(4 * MIB, MIB)]


def test_a_forced_write_to_a_snapshot_is_refused_with_its_payload(export, run_tool):
    script = f"""if True:
        import nbd
        handle = nbd.NBD()
        handle.set_uri_allow_local_file(True)
        handle.set_strict_mode(0)
        handle.connect_uri({export.uri(NAME)!r})
        try:
            handle.pwrite(b"x" * 65536, 0)
        except nbd.Error as error:
            print(error.errno, handle.pread(16, 0).hex())"""
    assert run_tool("python3", "-c", script).split() == ["EPERM", CONTENT[:16].hex()]
