"""What each rule of the JSON reader accepts and refuses."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, NotRequired, TypedDict

import pytest

from repl.system.typed_json import LENIENT, IfMissing, JsonReader, Mismatch


class Cache(enum.Enum):
    DIRECT = "direct"


@dataclass
class Disk:
    size_bytes: int
    cache: Cache | None = None


class DiskStatus(TypedDict):
    name: Annotated[str, IfMissing("unknown")]
    sizes: list[int]
    rate: float | None
    note: NotRequired[str]


def test_unknown_keys_are_ignored_and_missing_fields_get_their_defaults():
    given = {"alpha": [{"size_bytes": 1, "newer": 2}, {"size_bytes": 0, "cache": "direct"}]}
    disks = JsonReader().read(Mapping[str, tuple[Disk, ...]], given, "disks")
    assert disks == {"alpha": (Disk(1), Disk(0, Cache.DIRECT))}


@pytest.mark.parametrize(
    ("disk", "message"),
    [
        *(({"size_bytes": size}, ".size_bytes is not") for size in (-1, 1 << 63, True, 1.0, None)),
        ({"size_bytes": 1, "cache": []}, ".cache is not one of the words"),
        ({}, " has missing fields: size_bytes"),
        ([], " is not an object"),
    ],
)
def test_a_strict_reader_names_the_field_that_does_not_fit(disk, message):
    with pytest.raises(Mismatch, match=rf"^disks\[1\]{message}"):
        JsonReader().read(list[Disk], [{"size_bytes": 1}, disk], "disks")


@pytest.mark.parametrize("disk", [{"size_bytes": 1}, {"size_bytes": 1, "cache": None, "\x1b": 2}])
def test_exact_keys_allow_neither_defaults_nor_additions(disk):
    with pytest.raises(Mismatch, match="missing or unknown") as refusal:
        JsonReader(needs_exact_keys=True).read(Disk, disk, "disk")
    assert str(refusal.value).isprintable()


def test_any_integer_is_still_no_truth_value():
    reader = JsonReader(takes_any_integer=True)
    assert reader.read(list[int], [-1, 1 << 64], "sizes") == [-1, 1 << 64]
    with pytest.raises(Mismatch):
        reader.read(int, True, "size")


def test_a_lenient_reader_keeps_what_fits_and_fills_the_rest_in():
    given = {"name": 7, "sizes": [1, 2.5, -1, "3", 10**400], "rate": float("nan"), "note": None}
    status = LENIENT.read(DiskStatus, given, "disk")
    assert status == {"name": "unknown", "sizes": [1, 2], "rate": None}
