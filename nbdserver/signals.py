"""The signals that must not end a server or its TLS proxies.

Imports little, because a program ignores them before it loads anything else.
"""

import signal

#: Sent by logrotate, by a closing terminal, or from habit; by default each ends a process.
HARMLESS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGPIPE)
#: A proxy ends when its server says so, also if the whole process group is told to stop.
IGNORED_BY_PROXIES = (*HARMLESS, signal.SIGINT, signal.SIGTERM)


def ignore(numbers: tuple[signal.Signals, ...]) -> None:
    """Ignore these signals, and drop those that are blocked and pending. For the main thread."""
    for number in numbers:
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
