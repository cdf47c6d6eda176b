"""Sizes and rates on the command line, read as the configuration reads them."""

from __future__ import annotations

from typing import Any

import click

from repl.cli.output import write_words
from repl.config import kinds


class VolumeSize(click.ParamType[int]):
    """A volume's size in bytes. If it is rounded down to whole blocks, stderr says so."""

    name = "size"

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        try:
            size_bytes, note = kinds.volume_size(value)
        except ValueError as problem:
            self.fail(str(problem), param, ctx)
        if note:
            write_words(f"The size {note}.")
        return size_bytes


class Rate(click.ParamType[int]):
    """A rate in bytes per second, above zero."""

    name = "rate"

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        try:
            return kinds.rate(str(value))
        except ValueError as problem:
            self.fail(str(problem), param, ctx)


VOLUME_SIZE = VolumeSize()
RATE = Rate()
