"""The key file, and what a store does with its key: naming chunks and sealing objects."""

from __future__ import annotations

import hmac
import os
import re
import secrets
import tempfile
from pathlib import Path
from typing import Final

import zstandard
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from repl.messages.errors import UsageError
from repl.system.files import name_new_file, opened_folder

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
MAC_BYTES: Final = 32
ZSTD_LEVEL: Final = 3
#: No object is larger. The limit keeps a forged one in a store without a key from taking memory.
PLAIN_BYTES_MAX: Final = 128 << 20
_KEY_LINE: Final = re.compile(rb"\s*repl-backup-key-1:([0-9a-f]{64})\s*")


def read_key(path: Path) -> bytes:
    """Return the key in a file. Raises UsageError."""
    try:
        with open(path, "rb") as file:
            match = _KEY_LINE.fullmatch(file.read(4096))
    except OSError as error:
        raise _unusable(path, str(error.strerror)) from error
    if not match:
        raise _unusable(path, "it is not a key file that `replctl backup init` has made")
    return bytes.fromhex(match[1].decode())


def make_key(path: Path) -> bool:
    """Write a new key durably, unless the file exists. Return whether it is new."""
    if os.path.lexists(path):
        return False
    try:
        with tempfile.TemporaryDirectory(dir=path.parent, prefix=".") as folder:
            temporary = Path(folder, "key")
            temporary.touch(0o600)
            with open(temporary, "w") as file:
                file.write(f"repl-backup-key-1:{secrets.token_hex(KEY_BYTES)}\n")
                file.flush()
                os.fsync(file.fileno())
            is_new = name_new_file(temporary, path)
        with opened_folder(path.parent) as parent:
            os.fsync(parent)
    except OSError as error:
        raise _unusable(path, str(error.strerror)) from error
    return is_new


def _unusable(path: Path, why: str) -> UsageError:
    step = "check the path and the permissions of --key-file"
    return UsageError(f"The key file {path} cannot be used.", why, step, code="BACKUP_KEY_FILE")


class Keys:
    """The keys that are derived for one store. Without `key`, they are public."""

    def __init__(self, key: bytes | None, store_id: bytes) -> None:
        def derived(purpose: str) -> bytes:
            info = f"repl-backup-1 {purpose}".encode()
            return HKDF(SHA256(), KEY_BYTES, store_id, info).derive(key or bytes(KEY_BYTES))

        #: Tells a wrong key from a damaged store.
        self.check = derived("check").hex()
        self._naming = derived("name")
        self._signing = derived("mac")
        self._cipher = AESGCM(derived("seal")) if key else None

    def digest(self, data: bytes) -> bytes:
        """Return the keyed hash with which a chunk's name begins."""
        return hmac.digest(self._naming, data, "sha256")

    def mac(self, key: str, data: bytes) -> bytes:
        return hmac.digest(self._signing, key.encode() + b"\0" + data, "sha256")

    def seal(self, key: str, plain: bytes) -> bytes:
        """Return the object for these bytes. It is valid only under the object key `key`."""
        packed = zstandard.compress(plain, ZSTD_LEVEL)
        if self._cipher is None:
            return packed + self.mac(key, packed)
        nonce = os.urandom(NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, packed, key.encode())

    def unseal(self, key: str, sealed: bytes) -> bytes | None:
        """Return what `seal` was given, or None if the object is changed or belongs elsewhere."""
        try:
            if self._cipher is None:
                packed = sealed[:-MAC_BYTES]
                if self.mac(key, packed) != sealed[-MAC_BYTES:]:
                    return None
            else:
                nonce, rest = sealed[:NONCE_BYTES], memoryview(sealed)[NONCE_BYTES:]
                packed = self._cipher.decrypt(nonce, rest, key.encode())
            if not 0 <= zstandard.frame_content_size(packed) <= PLAIN_BYTES_MAX:
                return None
            return zstandard.decompress(packed)
        except (InvalidTag, ValueError, zstandard.ZstdError):
            return None
