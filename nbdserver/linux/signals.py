"""The signals that must not end a server or its TLS proxies.

Keep the imports minimal: a program ignores these signals before it loads anything else.
"""

import signal

#: Signals that come from logrotate, a closing terminal or an operator's habit. By default each of
#: them terminates the process.
HARMLESS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGPIPE)
#: A proxy must exit only when its server tells it to, even if a stop signal is sent to the whole
#: process group.
IGNORED_BY_PROXIES = (*HARMLESS, signal.SIGINT, signal.SIGTERM)


def ignore(numbers: tuple[signal.Signals, ...]) -> None:
    """Ignore and unblock these signals, discarding pending ones. Call on the main thread."""
    for number in numbers:
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
