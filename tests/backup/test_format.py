"""A stored sample of format 1, read by the library and by a reader that follows the manual."""

import base64
import hmac
import json
from pathlib import Path

import pytest
import zstandard
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from repl.backup.store.store import Store
from tests.backup.scene import KEY, Memory, back_up, code_of, content, new_store, published

#: The objects of two stores with the backup "ab..a". Never write it again: users have such stores.
SAMPLES = json.loads(Path(__file__).with_name("format-1.json").read_text())
KEYS = {"encrypted": KEY, "plain": None}


def sample(kind):
    return {key: base64.b64decode(data) for key, data in SAMPLES[kind].items()}


def read_by_the_manual(objects, key):
    def mac(secret, data):
        return hmac.digest(secret, data, "sha256")

    line, signature = objects["config"].splitlines()
    config = json.loads(line)
    root = mac(bytes.fromhex(config["id"]), key or bytes(32))
    keys = {
        purpose: mac(root, f"repl-backup-1 {purpose}\x01".encode())
        for purpose in ("check", "name", "mac", "seal")
    }
    assert keys["check"].hex() == config["key_check"]
    assert mac(keys["mac"], b"config\0" + line).hex() == signature.decode()

    def unseal(path):
        data = objects[path]
        if config["encrypted"]:
            frame = AESGCM(keys["seal"]).decrypt(data[:12], data[12:], path.encode())
        else:
            frame = data[:-32]
            assert mac(keys["mac"], path.encode() + b"\0" + frame) == data[-32:]
        return zstandard.decompress(frame)

    def expand(joined, size_bytes):
        for name in (joined[at : at + 34] for at in range(0, len(joined), 34)):
            data = unseal(f"chunks/{name.hex()[:2]}/{name.hex()}") if any(name) else None
            assert data is None or mac(keys["name"], data) == name[:32]
            yield data or bytes(size_bytes)

    manifest = json.loads(unseal(next(path for path in objects if path.startswith("backups/"))))
    pages = b"".join(expand(base64.b64decode(manifest["pages"]), 34 * config["page_names"]))
    return b"".join(expand(pages, config["chunk_bytes"]))[: manifest["size_bytes"]]


@pytest.mark.parametrize("kind", KEYS)
def test_the_sample_is_read_and_continued(kind):
    store = Store.open(Memory(sample(kind)), KEYS[kind])
    assert published(store) == ["ab..a"]
    assert back_up(store, "ab..a", full=True).stored_bytes == 0


@pytest.mark.parametrize("kind", KEYS)
def test_the_manual_is_enough_to_read_the_sample_and_a_new_store(kind):
    store = new_store(Memory(), KEYS[kind])
    back_up(store, "ab..a")
    for objects in (sample(kind), store.backend.objects):
        assert read_by_the_manual(objects, KEYS[kind]) == content("ab..a")


@pytest.mark.parametrize(
    ("old", "new", "code"),
    [
        (b'"format": 1', b'"format": 3', "STORE_FORMAT"),
        (b'"chunk_bytes": 4096', b'"chunk_bytes": 8192', "BACKUP_DAMAGED"),
        (b'"encrypted": true', b'"encrypted": false', "BACKUP_DAMAGED"),
    ],
)
def test_a_changed_configuration_is_refused(old, new, code):
    config = sample("encrypted")["config"].replace(old, new)
    assert code_of(Store, Memory(), config, KEY) == code
