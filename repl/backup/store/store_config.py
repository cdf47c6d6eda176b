"""The bytes of a store's configuration: signing them, and telling a sound one from a damaged one.

The configuration has the salt of all keys, so no backup opens without it. A store therefore keeps
it twice. Releases 0.3 and 0.4 read only `config`, and ignore the copy.
"""

from __future__ import annotations

import json
from typing import Any, Final

from repl.backup.store.keys import Keys

CONFIG: Final = "config"
CONFIG_COPY: Final = "config-copy"
#: The objects that hold the configuration. Both have the same bytes.
CONFIGS: Final = (CONFIG, CONFIG_COPY)
#: A longer object is no configuration with one flipped bit.
_BYTES_MAX: Final = 1024


def signed(fields: dict[str, Any], keys: Keys) -> bytes:
    """Return the object for these fields."""
    return _with_mac(json.dumps(fields).encode(), keys)


def _with_mac(line: bytes, keys: Keys) -> bytes:
    return b"%s\n%s\n" % (line, keys.mac(CONFIG, line).hex().encode())


def _line(config: bytes) -> bytes:
    return config.partition(b"\n")[0]


def _field(config: bytes, name: str) -> str:
    """Return a text field, or "" if it cannot be read."""
    try:
        value = json.loads(_line(config))[name]
    except (ValueError, KeyError, TypeError, RecursionError):
        return ""
    return value if isinstance(value, str) else ""


def keys_of(config: bytes, key: bytes | None) -> Keys | None:
    """Return the keys that follow from the configuration's id, or None if that is not hex."""
    try:
        store_id = bytes.fromhex(_field(config, "id"))
    except ValueError:
        return None
    return Keys(key, store_id)


def is_sound(config: bytes, key: bytes | None) -> bool:
    """Return whether the object is undamaged, and was made with this key."""
    keys = keys_of(config, key)
    return keys is not None and config == _with_mac(_line(config), keys)


def is_sound_but_for_key_check(config: bytes, keys: Keys) -> bool:
    """Return whether the MAC shows that the key is right, although `key_check` differs."""
    corrected = config.replace(_field(config, "key_check").encode(), keys.check.encode(), 1)
    return corrected == _with_mac(_line(corrected), keys)


def with_one_bit_corrected(config: bytes, key: bytes | None) -> bytes | None:
    """Return the sound configuration that differs by one bit, if there is one.

    This opens a store that has no copy yet. The MAC confirms the result.
    """
    if len(config) > _BYTES_MAX:
        return None
    for offset in range(len(config)):
        for bit in range(8):
            candidate = bytearray(config)
            candidate[offset] ^= 1 << bit
            if is_sound(bytes(candidate), key):
                return bytes(candidate)
    return None


def are_of_two_stores(one: bytes, other: bytes) -> bool:
    """Return whether both are well-formed, and differ in all that identifies a store."""
    for name in ("id", "key_check"):
        values = {_field(one, name), _field(other, name)}
        if "" in values or len(values) == 1:
            return False
    return True
