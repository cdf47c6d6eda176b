"""Run a program, and keep an ancestor for all the processes that it leaves in the background.

A server can drop its environment, its session and its open files. But it cannot leave the
descendants of a subreaper, which adopts it in place of init. The reaper ends with the last of them.

    python -I -S reaper.py PROGRAM [ARGUMENT...]

This process stands in for the program: it exits as the program does, and if it is killed, so is the
program. It imports little, because a reaper lives as long as its service.
"""

import contextlib
import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_CANNOT_RUN = 127


def under_reaper(command: list[str]) -> list[str]:
    """Return the command line that runs `command` under a reaper."""
    return [sys.executable, "-I", "-S", __file__, *command]


def main(command: list[str]) -> int:
    """Start the reaper, and return the program's exit status as a shell would."""
    # A reaper that ended early would lose its descendants. And after a SIGTERM, the caller would
    # take the end of this process for that of the program.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    stand_in = os.getpid()
    reading, writing = os.pipe()
    if os.fork() == 0:
        os.close(reading)
        _reap(command, stand_in, writing)
        os._exit(0)
    os.close(writing)
    status = os.read(reading, 1)
    return status[0] if status else _CANNOT_RUN


def _reap(command: list[str], stand_in: int, report: int) -> None:
    """Run the program, write its exit status to `report`, and wait for all descendants."""
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_PDEATHSIG, signal.SIGCHLD, 0, 0, 0)
    if prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        print("the kernel refuses PR_SET_CHILD_SUBREAPER", file=sys.stderr, flush=True)
        return
    program = os.fork()
    if program == 0:
        _execute(command)
    # The program stays in the caller's process group, which is killed if the start takes too long.
    os.setsid()
    for stream in (0, 1, 2):
        os.close(stream)
    with contextlib.suppress(ChildProcessError):
        while True:
            if program and os.getppid() != stand_in:
                with contextlib.suppress(PermissionError):
                    os.kill(program, signal.SIGKILL)
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                signal.sigwait({signal.SIGCHLD})
            elif pid == program:
                _report(report, os.waitstatus_to_exitcode(status))
                program = 0


def _report(report: int, code: int) -> None:
    with contextlib.suppress(BrokenPipeError):  # the caller was killed
        os.write(report, bytes([code if code >= 0 else 128 - code]))
    os.close(report)


def _execute(command: list[str]) -> None:
    """Become the program, with the signals and the environment that the caller has given."""
    for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored_by_python, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    # Python adds LC_CTYPE to `os.environ` in the C locale.
    with open("/proc/self/environ", "rb") as file:
        pairs = (each.partition(b"=") for each in file.read().split(b"\0"))
    environment = {name: value for name, _, value in pairs if name}
    # The shell also runs a script that names no interpreter, and explains a failure.
    os.execve("/bin/sh", ["/bin/sh", "-c", 'exec "$@"', "repld", *command], environment)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
