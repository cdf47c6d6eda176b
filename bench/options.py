"""Options that several commands share. A mistake in one is told before anything is measured."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from bench import contenders
from tests.support.daemon import ROOT

OUTPUT = ROOT / "build/bench"

_Command = TypeVar("_Command", bound=Callable[..., Any])


def _pattern(_context: click.Context, _option: click.Parameter, text: str) -> str:
    try:
        re.compile(text)
    except re.error as error:
        raise click.BadParameter(f"{text!r} is no regular expression: {error}") from error
    return text


def _contenders(_context: click.Context, _option: click.Parameter, text: str) -> tuple[str, ...]:
    keys = tuple(dict.fromkeys(text.split()))
    known = [key for key in contenders.CONTENDERS if key != "bare"]
    if unknown := [key for key in keys if key not in known]:
        raise click.BadParameter(f"no contender {unknown[0]}; contenders are: {' '.join(known)}")
    return keys


def _writable(context: click.Context, option: click.Parameter, folder: Path) -> Path:
    try:
        folder.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=folder).close()
    except OSError as error:
        reason = f"no file can be made in {folder}: {error.strerror}"
        raise click.BadParameter(reason, context, option) from error
    return folder


def _results(context: click.Context, option: click.Parameter, path: Path | None) -> Path | None:
    if path is not None:
        if path.suffix != ".json":
            raise click.BadParameter("it has to end in .json: report and plots are named after it")
        _writable(context, option, path.parent)
    return path


def results_path(suite_name: str, is_part: bool = False) -> Path:
    """Return where results go by default; a part of a suite never replaces a whole one."""
    return OUTPUT / f"{suite_name}{'-part' if is_part else ''}.json"


def repetitions(default: int) -> Callable[[_Command], _Command]:
    """Return the option `--repetitions`."""
    return click.option(
        "--repetitions", type=click.IntRange(1, 50), default=default, show_default=True
    )


ONLY = click.option(
    "--only",
    default="",
    callback=_pattern,
    help="Only rows or tables whose key matches this regular expression.",
)
CONTENDERS = click.option(
    "--contenders",
    default="",
    callback=_contenders,
    help="Measure these in each row, in place of its own, as in 'repl limit'. Leaves out pgbench.",
)
FOLDER = click.option(
    "--folder",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    default=Path(tempfile.gettempdir()),
    show_default=True,
    callback=_writable,
    help="Where the backing files go: the disk that is measured.",
)
RESULTS = click.option(
    "--output",
    type=click.Path(dir_okay=False, path_type=Path),
    callback=_results,
    help="Results file; default: build/bench/SUITE.json, or SUITE-part.json for a part. Report "
    "and plots lie beside it.",
)
_WHOLE = (results_path("full"), results_path("quick"))
FULL = click.option(
    "--full",
    type=click.Path(path_type=Path),
    default=lambda: max(_WHOLE, key=lambda path: path.stat().st_mtime if path.exists() else 0),
    help="What a suite left; default: the newer of build/bench/full.json and quick.json.",
)
SCALE = click.option(
    "--scale",
    type=click.Path(path_type=Path),
    default=results_path("scale"),
    help="What `make bench-scale` left; default: build/bench/scale.json.",
)
