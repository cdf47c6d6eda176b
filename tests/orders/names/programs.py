"""Blocking programs, such as `replctl` and the daemon's jobs, in virtual time.

Each has a thread, but only the event loop or one program runs at any moment. So a seed still
determines the run.
"""

import asyncio
import itertools
import queue
import threading

_current = threading.local()


class Killed(BaseException):
    """Ends a program. Its clean-up reaches no daemon any more, as after SIGKILL."""


def wait_for(work):
    """In a program: have the event loop await `work()`, and return the result."""
    return _current.program.wait_for(work)


def sleep(seconds):
    wait_for(lambda: asyncio.sleep(seconds))


def is_in_program():
    return hasattr(_current, "program")


class Program:
    """One run of the function `main`."""

    def __init__(self, main):
        self._main = main
        self._to_loop = queue.SimpleQueue()
        self._to_program = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._in_thread, daemon=True)
        self._is_killed = False
        self._result = None
        self._error = None

    async def run(self, waits_max=None):
        """Return what `main` returns. Raises Killed once the program has waited so often."""
        self._thread.start()
        try:
            for waits in itertools.count():
                if (work := self._to_loop.get()) is None:
                    break
                if waits == waits_max:
                    raise Killed
                try:
                    answer = await work(), None
                except Exception as error:  # the program gets it
                    answer = None, error
                self._to_program.put(answer)
        except BaseException:
            self._is_killed = True
            self._to_program.put((None, Killed()))
            raise
        finally:
            self._thread.join()
        if self._error is not None:
            raise self._error
        return self._result

    def wait_for(self, work):
        if self._is_killed:
            raise Killed
        self._to_loop.put(work)
        result, error = self._to_program.get()
        if error is not None:
            raise error
        return result

    def _in_thread(self):
        _current.program = self
        try:
            self._result = self._main()
        except BaseException as error:  # `run` raises it
            self._error = error
        self._to_loop.put(None)
