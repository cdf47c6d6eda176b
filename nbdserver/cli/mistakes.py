"""Command-line error messages that say what is wrong and which option was probably meant.

Only argparse's error output is changed. It becomes three lines instead of the full list of options,
which `--help` presents better.
"""

from __future__ import annotations

import argparse
import difflib
import sys
from typing import Final, NoReturn

EXIT_USAGE: Final = 2

#: Maps the option names of other NBD servers to this server's equivalents.
_ELSEWHERE: Final = {
    "-r": "--read-only",
    "--readonly": "--read-only",
    "-p": "--listen",
    "--port": "--listen",
    "-b": "--listen",
    "--bind": "--listen",
    "-i": "--listen",
    "--ipaddr": "--listen",
    "-k": "--socket",
    "-U": "--socket",
    "--unix": "--socket",
    "-x": "--name",
    "--exportname": "--name",
    "--export-name": "--name",
    "-v": "--verbose",
}


class HelpfulParser(argparse.ArgumentParser):
    """An argument parser with short error messages. Set `example` to a working argument string."""

    example = ""

    def error(self, message: str) -> NoReturn:
        """Print the error and a suggested next step, then exit with status 2."""
        words = message.removeprefix("unrecognized arguments: ")
        meant = self._meant(words.split()) if words != message else ""
        if meant:
            next_step = f"perhaps {meant} is meant; {self.prog} --help explains it"
        else:
            next_step = f"{self.prog} --help, or try: {self.prog} {self.example}"
        print(
            f"nbdserver: the command line cannot be used\nWhy   {message}\nNext  {next_step}",
            file=sys.stderr,
        )
        raise SystemExit(EXIT_USAGE)

    def _meant(self, unknown: list[str]) -> str:
        """Return the known option closest to the first unknown one, or "" if none is close."""
        known = list(self._option_string_actions)
        for word in unknown:
            name = word.partition("=")[0]
            if name in _ELSEWHERE:
                return _ELSEWHERE[name]
            if name.startswith("-"):
                return next(iter(difflib.get_close_matches(name, known, 1)), "")
        return ""
