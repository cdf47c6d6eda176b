"""The page shows no secret, and keeps what explains a failure."""

import json

import pytest

from repl.api.status import read_node
from repl.node.http.web.texts import presentable
from repl.node.http.web.view import view_of
from tests.cli import recorded

SERVICES = ["command:/bin/a", "command:/bin/b --word hunter2", "mount:/srv"]


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("command:/bin/a has failed", "command:/bin/a has failed"),
        ("command:/bin/b --word hunter2 has failed", "command:/bin/b [removed] has failed"),
        (", ".join(SERVICES), "command:/bin/a, command:/bin/b [removed], mount:/srv"),
        ("command:/bin/unknown hunter2 has failed", "command:/bin/unknown [removed]"),
        ("no answer from https://me:hunter2@host/b", "no answer from https://[removed]@host/b"),
        ("mount said: password=hunter2,ro", "mount said: password=[removed],ro"),
        ("a\u202eb\nc", "a\\u202eb c"),
    ],
)
def test_text_is_one_line_without_secrets(text, shown):
    assert presentable({"lines": [("Why", text)]}, SERVICES) == {"lines": [["Why", shown]]}


def test_arguments_of_a_service_are_in_neither_the_facts_nor_the_events():
    services = {"state": "running", "entries": [{"service": SERVICES[1], "state": "running"}]}
    event = {"time_s": 1, "severity": "info", "code": "ANY", "volume": "r0", "text": SERVICES[1]}
    view = json.dumps(
        view_of(read_node(recorded.status(recorded.volume(services=services))), [event])
    )
    assert view.count("command:/bin/b") == 2
    assert "hunter2" not in view
