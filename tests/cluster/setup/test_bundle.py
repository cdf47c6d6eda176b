"""`cluster join` refuses a bad bundle before it writes anything."""

import gzip
import io
import json
import tarfile

import pytest

from repl.cluster.setup import bundle, files
from tests.cluster.setup.conftest import MACHINES
from tests.support.cluster import contents, done, refusal

KEY, CERTIFICATE = "etc/repl/tls/alpha.key", "etc/repl/tls/alpha.crt"


@pytest.fixture(scope="module")
def packed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    done("init", folder, *MACHINES, "--volume", "r0=1GiB")
    return (folder / "alpha.tgz").read_bytes()


def repacked(change):
    """Return a function that applies `change` to the entries of a bundle."""

    def damage(packed):
        with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
            entries = {each.name: archive.extractfile(each).read() for each in archive}
        change(entries)
        result = io.BytesIO()
        with tarfile.open(fileobj=result, mode="w:gz") as archive:
            for name, data in entries.items():
                entry = tarfile.TarInfo(name)
                if data is None:
                    entry.type, entry.linkname = tarfile.SYMTYPE, "../../outside"
                entry.size = len(data or b"")
                archive.addfile(entry, io.BytesIO(data or b""))
        return result.getvalue()

    return damage


def with_entry(name, data):
    return repacked(lambda entries: entries.update({name: data}))


def with_copy(name, source):
    return repacked(lambda entries: entries.update({name: entries[source]}))


def with_field(*path, value):
    def change(entries):
        whole = part = json.loads(entries[files.DESCRIPTION])
        for key in path[:-1]:
            part = part[key]
        part[path[-1]] = value
        entries[files.DESCRIPTION] = json.dumps(whole).encode()

    return repacked(change)


DAMAGE = {
    "empty": lambda packed: b"",
    "text": lambda packed: b"[node]\nname = 'alpha'\n",
    "no tar": lambda packed: gzip.compress(b"text" * 1000),
    "half": lambda packed: packed[: len(packed) // 2],
    "last byte missing": lambda packed: packed[:-1],
    "wrong checksum": lambda packed: packed[:-8] + bytes([packed[-8] ^ 1]) + packed[-7:],
    "oversized": lambda packed: packed + bytes(bundle.BYTES_MAX),
    "expands too far": with_entry(files.CONFIGURATION, bytes(2 * bundle.BYTES_MAX)),
    "path upwards": with_entry("../outside", b"x"),
    "foreign file": with_entry("etc/motd", b"x"),
    "link": with_entry(KEY, None),
    "no description": repacked(lambda entries: entries.pop(files.DESCRIPTION)),
    "no key": repacked(lambda entries: entries.pop(KEY)),
    "description is no JSON": with_entry(files.DESCRIPTION, b"\xff{"),
    "description too deep": with_entry(files.DESCRIPTION, b"[" * 100_000),
    "certificate is no PEM": with_entry(CERTIFICATE, b"x"),
    "other key": with_copy(KEY, "etc/repl/voter/alpha.key"),
    "other CA": with_copy("etc/repl/tls/ca.crt", "etc/repl/voter/ca.crt"),
    "newer format": with_field("format", value=3),
    "format of another shape": with_field("format", value=2),
    "unknown machine": with_field("machine", value="gamma"),
    "other address": with_field("cluster", "machines", 0, "address", value="10.0.0.9"),
    "name is a path": with_field("cluster", "volumes", 0, "name", value="../../../../outside"),
    "mount upwards": with_field("cluster", "volumes", 0, "mount", value="/../outside"),
    "token is a command": with_field("cluster", "token", value="$(id)"),
    "wrong type": with_field("cluster", "serial", value="1"),
    "unknown field": with_field("cluster", "more", value=1),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_bad_bundle_is_refused(packed, tmp_path, damage):
    (tmp_path / "bad").write_bytes(DAMAGE[damage](packed))
    assert refusal("join", tmp_path / "bad", "--root", tmp_path / "root") == "CLUSTER_BUNDLE"
    assert [path.name for path in tmp_path.iterdir()] == ["bad"]


@pytest.mark.parametrize("name", ["missing", ".", "/dev/zero"])
def test_other_things_than_a_bundle_are_refused(tmp_path, root, name):
    assert refusal("join", tmp_path / name, "--root", root) == "CLUSTER_BUNDLE"


def test_script_in_a_bundle_is_not_what_gets_installed(packed, tmp_path, root):
    (tmp_path / "edited").write_bytes(with_entry(files.VOTER_SCRIPT, b"edited")(packed))
    done("join", tmp_path / "edited", "--root", root)
    assert b"--name=alpha" in contents(root)[files.VOTER_SCRIPT]
