"""A node's next step names the right machine for a reader on another one."""

import pytest

from repl.messages.steps import on_node


@pytest.mark.parametrize(
    ("step", "placed"),
    [
        ("", ""),
        ("replctl verify db", "on beta:  replctl verify db"),
        ("to heal it:  replctl verify db", "on beta:  to heal it:  replctl verify db"),
        ("start repld on alpha-2", "on beta:  start repld on alpha-2"),
        ("replctl x --for on alpha", "on beta:  replctl x --for on alpha"),
        ("start repld on alpha", "start repld on alpha"),
        ("on alpha: replctl connect db", "on alpha: replctl connect db"),
        ("on beta:  replctl mount db", "on beta:  replctl mount db"),
        ("on 10.0.0.3, start the voter:  x", "on 10.0.0.3, start the voter:  x"),
        (
            "start repld on alpha; to serve meanwhile: replctl promote db",
            "start repld on alpha; to serve meanwhile, on beta: replctl promote db",
        ),
        (
            "bring alpha back; or continue without it:  replctl continue db",
            "bring alpha back; or continue without it, on beta:  replctl continue db",
        ),
        (
            "start repld on alpha; if it runs, see on alpha:  replctl status db",
            "start repld on alpha; if it runs, see on alpha:  replctl status db",
        ),
    ],
)
def test_each_command_names_its_machine_once(step, placed):
    assert on_node("beta", step, ["alpha"]) == placed
