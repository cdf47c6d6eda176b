"""Writing a configuration file, and changing one so that its comments and layout stay.

Each function imports tomlkit itself, because only a few commands need it.
"""

from __future__ import annotations

from collections.abc import Iterator
from difflib import SequenceMatcher
from typing import TYPE_CHECKING, Any

from repl.config.files import KeyPath
from repl.config.text import decode, encode_like, parse

if TYPE_CHECKING:
    from tomlkit.container import Container
    from tomlkit.items import Array, Item

Table = dict[str, Any]


def to_toml(table: Table) -> str:
    """Return the text of a new file."""
    import tomlkit

    return tomlkit.dumps(table)


def edited(data: bytes, wanted: Table) -> bytes:
    """Return a file's content with the keys changed that differ from `wanted`.

    Raises ValueError if the file is not TOML, or if the result would not be read as `wanted`.
    """
    import tomlkit

    text = decode(data)
    try:
        for path, value in _changes(parse(data), wanted, ()):
            # A document is used for one change only, because `_remove` bypasses its indexes.
            document = tomlkit.parse(text if text.endswith("\n") or not text else text + "\n")
            if value is None:
                _remove(document, path)
            else:
                _assign(document, path, value)
            text = document.as_string()
        result = encode_like(data, text)
        if _without_empty_tables(parse(result)) == _without_empty_tables(wanted):
            return result
    except (ValueError, tomlkit.exceptions.TOMLKitError):
        pass
    raise ValueError("it is written in a form that cannot be changed safely")


def _changes(old: Table, new: Table, path: KeyPath) -> Iterator[tuple[KeyPath, Any]]:
    """Yield each key that differs, with its new value or None. Removals come last."""
    for key, value in new.items():
        if isinstance(value, dict) and isinstance(old.get(key), dict):
            yield from _changes(old[key], value, (*path, key))
        elif old.get(key) != value:
            yield (*path, key), value
    yield from (((*path, key), None) for key in old if key not in new)


def _assign(document: Container, path: KeyPath, value: Any) -> None:
    from tomlkit.items import Array, Whitespace

    # tomlkit adds a key behind a table's last comment, but before its last blank lines.
    for part in _parts(document, path[:-1]) if path[:-1] else ():
        if tail := _take_tail(part):
            part.body.append((None, Whitespace(tail)))
    table: Any = document
    for key in path[:-1]:
        table = table[key]
    if isinstance(present := table.get(path[-1]), Array) and isinstance(value, list):
        _assign_entries(present, value)
    else:
        table[path[-1]] = value


def _assign_entries(array: Array, wanted: list[Any]) -> None:
    """Change only the entries that differ. An entry that is replaced keeps its comment."""
    matcher = SequenceMatcher(None, [*map(repr, array.unwrap())], [*map(repr, wanted)])
    # From the end, so that the earlier indexes stay valid.
    for kind, start, end, new_start, new_end in reversed(matcher.get_opcodes()):
        if kind == "equal":
            continue
        for index, value in enumerate(wanted[new_start:new_end], start):
            if index < end:
                array[index] = value
            else:
                array.insert(index, value)
        for index in reversed(range(start + new_end - new_start, end)):
            del array[index]


def _remove(document: Container, path: KeyPath) -> None:
    from tomlkit.items import Whitespace

    for part in _parts(document, path[:-1]):
        tails = {index: _take_tail(item.value) for index, item in _entries(part, path[-1])}
        if tails:
            part.remove(path[-1])
        for index, tail in tails.items():
            if tail:
                part.body[index] = (None, Whitespace(tail))
    _remove_emptied(document, path[:-1])


def _remove_emptied(part: Container, path: KeyPath) -> None:
    """Remove what is left of a dotted key. In an inline table, `a.b = 1` would leave `a = {}`."""
    from tomlkit.items import Null

    for index, item in _entries(part, path[0]) if path else ():
        _remove_emptied(item.value, path[1:])
        key = part.body[index][0]
        if key is not None and key.is_dotted() and not item.value.as_string():
            part.body[index] = (None, Null())


def _parts(document: Container, path: KeyPath) -> list[Container]:
    """Return the places that define a table. Headers and dotted keys can spread it over several."""
    parts = [document]
    for key in path:
        parts = [item.value for part in parts for _, item in _entries(part, key)]
    return parts


def _entries(part: Container, name: str) -> list[tuple[int, Item]]:
    return [(index, item) for index, (key, item) in enumerate(part.body) if key and key.key == name]


def _take_tail(value: object) -> str:
    """Remove and return the comments and blank lines at a table's end.

    tomlkit counts them to that table, but they are usually about the next one.
    """
    from tomlkit import items
    from tomlkit.container import Container

    if not isinstance(value, Container):
        return ""
    body, tail = value.body, ""
    # The spaces and commas of an inline table hold no line end.
    while body and body[-1][0] is None and "\n" in body[-1][1].as_string():
        tail = body.pop()[1].as_string() + tail
    if body and isinstance(body[-1][1], items.Table):
        return _take_tail(body[-1][1].value) + tail
    return tail


def _without_empty_tables(table: Table) -> Table:
    """Return the table as it is compared: one that no header names vanishes with its last key."""
    found = {k: _without_empty_tables(v) if isinstance(v, dict) else v for k, v in table.items()}
    return {key: value for key, value in found.items() if value != {}}
