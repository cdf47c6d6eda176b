"""Signals that must not end a process of the daemon.

They are blocked in every thread, and one thread collects them for the log. A child inherits the
blocked set, so workers and TLS proxies are safe from their first instruction. The SIGPIPE of a
write to a closed socket stays pending in the thread that wrote, and is never logged.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator

STOP = frozenset({signal.SIGTERM, signal.SIGINT})
IGNORED = frozenset(
    {
        signal.SIGHUP,
        signal.SIGUSR1,
        signal.SIGUSR2,
        signal.SIGPIPE,
        signal.SIGALRM,
        # A terminal would stop a background job that logs to it (`stty tostop`).
        signal.SIGTTOU,
        signal.SIGTTIN,
    }
)


def block(numbers: frozenset[signal.Signals]) -> None:
    """Block the signals in this thread and in every thread and process that it starts."""
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)


@contextlib.contextmanager
def blocked(numbers: frozenset[signal.Signals]) -> Iterator[None]:
    """Block the signals temporarily, so that a process started meanwhile inherits the mask."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def report(
    numbers: frozenset[signal.Signals],
    log: Callable[[str], object],
    on_hangup: Callable[[str], object] | None = None,
) -> None:
    """Start a thread that calls `log` with a sentence for each of the signals that arrives.

    For SIGHUP it calls `on_hangup` instead, if given, with the signal's name and sender. The
    signals must be blocked in all threads. Those that arrived earlier are reported first.
    """

    def collect() -> None:
        while True:
            received = signal.sigwaitinfo(numbers)
            sender = f" from process {received.si_pid}" if received.si_pid else ""
            named = f"{signal.Signals(received.si_signo).name}{sender}"
            if received.si_signo == signal.SIGHUP and on_hangup is not None:
                on_hangup(named)
            else:
                log(f"Ignored {named}.")

    threading.Thread(target=collect, name="signals", daemon=True).start()
