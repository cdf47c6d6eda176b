"""Show the course of a long operation on stderr."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial

from repl.api.orders import ShowLag
from repl.backup.observer import Observer
from repl.cli.output import Session, write_words
from repl.cli.progress_line import ProgressLine
from repl.messages.units import format_size
from repl.system.lifetime import interruptible

#: Without a terminal, a command says what it waits for once it has waited this long.
QUIET_S = 10.0


class Terminal(Observer):
    """The observer of an operator's command. `amount` words the numbers of its progress."""

    def __init__(self, session: Session, amount: Callable[[int], str] = format_size) -> None:
        self._session = session
        self._amount = amount

    def say(self, sentence: str) -> None:
        self._session.say(sentence)

    def warn(self, warning: str) -> None:
        write_words(f"Warning: {warning}.")

    @contextlib.contextmanager
    def running(self, name: str) -> Iterator[Callable[[int, int], None]]:
        with interruptible(), ProgressLine(plain=True) as line:
            yield partial(self._show_amount, line, name)

    def _show_amount(self, line: ProgressLine, name: str, done: int, total: int) -> None:
        if total > 0:
            percent = min(100 * done // total, 100)
            line.show(name, f"{percent} %   {self._amount(done)} of {self._amount(total)}", percent)

    @contextlib.contextmanager
    def waiting(self, subject: str) -> Iterator[ShowLag]:
        with ProgressLine(plain=True, quiet_s=QUIET_S) as line:
            yield partial(line.show, subject)
