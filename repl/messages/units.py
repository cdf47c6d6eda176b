"""Parsing and formatting of sizes, rates and durations: "10GiB", "250MB/s", "3m12s".

Units are read as `truncate` reads them, in any letter case: "G" and "GiB" are binary, and "GB" is
decimal. Ambiguous text is refused with a message that shows the correct form. Results are in base
units: bytes, bytes per second and seconds. The output of `format_duration` parses back to the same
value, to the millisecond; the other formats round for display. This module has no project imports.
"""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fractions import Fraction

SIZE_UNITS: dict[str, int] = {
    "B": 1,
    "KiB": 1 << 10,
    "MiB": 1 << 20,
    "GiB": 1 << 30,
    "TiB": 1 << 40,
    "PiB": 1 << 50,
    "EiB": 1 << 60,
    "kB": 10**3,
    "KB": 10**3,
    "MB": 10**6,
    "GB": 10**9,
    "TB": 10**12,
    "PB": 10**15,
    "EB": 10**18,
}
DURATION_UNITS_MS: dict[str, int] = {
    "d": 86_400_000,
    "h": 3_600_000,
    "m": 60_000,
    "s": 1000,
    "ms": 1,
}
TEXT_CHARACTERS_MAX = 64
"""The length limit of a size, rate or duration. Longer text is refused without parsing."""

_BINARY = ("EiB", "PiB", "TiB", "GiB", "MiB", "KiB")
_DECIMAL = ("EB", "PB", "TB", "GB", "MB", "kB")
_FACTORS = {
    "": 1,
    **{name.lower(): factor for name, factor in SIZE_UNITS.items()},
    **{name[:length].lower(): SIZE_UNITS[name] for name in _BINARY for length in (1, 2)},
}
_QUANTITY = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*([A-Za-z]*)\s*")
_BITS = re.compile(r"[KMGTk]i?b|(?i:[kmgt]?i?(?:bits?|bps))")
_PLAIN_SECONDS = re.compile(r"[0-9]+(?:\.[0-9]+)?", re.ASCII)
_DURATION_PART = re.compile(r" *([0-9]+(?:\.[0-9]+)?) *([A-Za-z]+) *", re.ASCII)
_DURATION_WORDS_MS = {
    word: unit_ms
    for words, unit_ms in {
        "w week weeks": 7 * DURATION_UNITS_MS["d"],
        "d day days": DURATION_UNITS_MS["d"],
        "h hr hrs hour hours": DURATION_UNITS_MS["h"],
        "m min mins minute minutes": DURATION_UNITS_MS["m"],
        "s sec secs second seconds": DURATION_UNITS_MS["s"],
        "ms msec": 1,
    }.items()
    for word in words.split()
}


class UnitInvalid(ValueError):
    """Text that is not a valid size, rate or duration. The message is meant for the user."""


def parse_size(text: str) -> int:
    """Parse a size into bytes: "4096", "10G", "512MiB", "1.5 GiB", "1TB".

    "1.1G" is rounded down to whole bytes. Raises UnitInvalid for an unknown unit, a missing or
    negative number, or a fraction without a unit.
    """
    form = '"10G", "512MiB", "1TB" or a number of bytes'
    return _bytes(text, *_quantity(text, "size", form), form)


def parse_rate(text: str) -> int:
    """Parse a rate into bytes per second: "250MB/s", "1GiB/s", "4096 B/s", "200M".

    A bare number is refused, because DRBD reads it as KiB/s. So is a unit that may mean bits.
    """
    form = '"200M", "250MB/s" or "64MiB/s"'
    amount, per_second = re.subn(r"/\s*(?:s|sec)\s*\Z", "", text, flags=re.IGNORECASE)
    number, unit = _quantity(amount, "rate", form)
    if not unit and not per_second:
        raise UnitInvalid(f"{_shown(text)} has no unit; write it like {form}")
    if _BITS.fullmatch(unit):
        raise UnitInvalid(f"{_shown(text)} may mean bits; give bytes per second, like {form}")
    return _bytes(text, number, unit, form)


def _quantity(text: str, noun: str, form: str) -> tuple[Fraction, str]:
    match = _QUANTITY.fullmatch(text) if len(text) <= TEXT_CHARACTERS_MAX else None
    if match is None:
        cause = ": a comma may separate decimals or thousands" if "," in text else ""
        raise UnitInvalid(f"{_shown(text)} is not a {noun}{cause}; write it like {form}")
    return _exact(match[1]), match[2]


def _exact(decimal: str) -> Fraction:
    # `replctl status` only formats, and the import would add 3 % to its time.
    from fractions import Fraction

    return Fraction(decimal)


def _bytes(text: str, number: Fraction, unit: str, form: str) -> int:
    factor = _FACTORS.get(unit.lower())
    if factor is None:
        raise UnitInvalid(f"{_shown(text)} has the unknown unit {_shown(unit)}; use {form}")
    if factor == 1 and number.denominator != 1:
        raise UnitInvalid(f"{_shown(text)} is not a whole number of bytes")
    return int(number * factor)


def parse_duration(text: str) -> float:
    """Parse a duration into seconds: "1.5s", "3m12s", "500ms", "5min", "1H", "2 weeks", "30".

    Units go from large to small, each at most once; only the last may have a fraction.
    """
    refusal = f'{_shown(text)} is not a duration; write it like "1.5s", "3m12s" or "500ms"'
    if not text or len(text) > TEXT_CHARACTERS_MAX:
        raise UnitInvalid(refusal)
    if _PLAIN_SECONDS.fullmatch(text):
        return float(text)
    position, largest_ms, total_ms, fraction_seen = 0, math.inf, _exact("0"), False
    while position < len(text):
        match = _DURATION_PART.match(text, position)
        if match is None or fraction_seen or match[2].lower() not in _DURATION_WORDS_MS:
            raise UnitInvalid(refusal)
        if match[2] == "M" and largest_ms > DURATION_UNITS_MS["h"]:
            raise UnitInvalid(f'{_shown(text)} may mean months; write it like "5min" or "30d"')
        unit_ms = _DURATION_WORDS_MS[match[2].lower()]
        if unit_ms >= largest_ms:
            raise UnitInvalid(f"{_shown(text)} must name its units from large to small, once each")
        total_ms += _exact(match[1]) * unit_ms
        largest_ms, fraction_seen, position = unit_ms, "." in match[1], match.end()
    return float(total_ms / 1000)


def format_size(size_bytes: int) -> str:
    """Format a size for display, rounded, in binary units: "6.1 GiB", "0 B"."""
    _refuse_negative(size_bytes)
    return _rounded(size_bytes, _BINARY, 1024)


def format_rate(rate_bytes_per_s: float) -> str:
    """Format a rate for display, rounded, in decimal units: "212 MB/s"."""
    _refuse_negative(rate_bytes_per_s)
    return _rounded(rate_bytes_per_s, _DECIMAL, 1000) + "/s"


def _rounded(amount: float, units: tuple[str, ...], step: int) -> str:
    """Format with one decimal below 100 and none above. Just under 1 GiB is not "1024.0 MiB"."""
    scaled, unit = float(amount), "B"
    for larger in reversed(units):
        if scaled < step - 0.5:
            break
        scaled, unit = scaled / step, larger
    if unit == "B" or scaled >= 99.95:
        return f"{scaled:.0f} {unit}"
    return f"{scaled:.1f} {unit}".replace(".0 ", " ")


def format_duration(duration_s: float) -> str:
    """Format a duration to the millisecond, as `parse_duration` accepts it: "3m12s", "1.5s"."""
    _refuse_negative(duration_s)
    rest_ms = round(duration_s * 1000)
    if 0 < rest_ms < 1000:
        return f"{rest_ms}ms"
    text = ""
    for unit in ("d", "h", "m"):
        count, rest_ms = divmod(rest_ms, DURATION_UNITS_MS[unit])
        text += f"{count}{unit}" if count else ""
    if rest_ms or not text:
        whole, fraction_ms = divmod(rest_ms, 1000)
        text += f"{whole}.{fraction_ms:03d}".rstrip("0").rstrip(".") + "s"
    return text


def describe_duration(duration_s: float) -> str:
    """Return the two largest units, for a sentence: "33 s", "4 min 10 s", "2 d 3 h"."""
    _refuse_negative(duration_s)
    rest_s = round(duration_s)
    parts: list[tuple[int, str]] = []
    for word, unit_s in (("d", 86_400), ("h", 3600), ("min", 60), ("s", 1)):
        count, rest_s = divmod(rest_s, unit_s)
        if count or (parts and len(parts) < 2):
            parts.append((count, word))
    shown = [f"{count} {word}" for count, word in parts[:2] if count]
    return " ".join(shown) or "0 s"


def _refuse_negative(amount: float) -> None:
    if not 0 <= amount < math.inf:
        raise UnitInvalid(f"{amount} is not a size, rate or duration: it must be 0 or more")


def _shown(text: str) -> str:
    """Return `text` quoted for a message, truncated, with "?" for unprintable characters."""
    short = text if len(text) <= TEXT_CHARACTERS_MAX else text[:TEXT_CHARACTERS_MAX] + "…"
    return "'" + "".join(c if c.isprintable() else "?" for c in short) + "'"
