"""The parsers, on what Pacemaker's tools really print."""

from functools import partial

import pytest

from repl.node.supervisor.pacemaker import output
from tests.node.supervisor.pacemaker.captures import captured


@pytest.mark.parametrize(
    ("text", "actions", "is_pending"),
    [
        (captured("history-empty"), [], False),
        (captured("history-failing"), [], True),
        # The second is an operator's confirmation.
        (captured("history-fenced"), ["reboot", "off"], False),
        (captured("history-fenced", ('action="reboot"', 'action="on"')), ["off"], False),
        (captured("history-fenced", ('target="beta"', 'target="witness"')), [], False),
    ],
    ids=["empty", "failing", "fenced", "unfenced", "another-node"],
)
def test_history_lists_only_successful_fencings_of_the_node(text, actions, is_pending):
    history = output.parse_history(text, "beta")
    assert ([entry[0] for entry in history.successes], history.is_pending) == (actions, is_pending)


TIMES = ('in_ccm="true" crmd="online"', 'in_ccm="1700000000" crmd="1700000001"')
ZEROES = ('in_ccm="false" crmd="offline"', 'in_ccm="0" crmd="0"')


@pytest.mark.parametrize(
    ("text", "is_online", "is_down", "operation"),
    [
        (captured("node-running"), True, False, ("start", True)),
        (captured("node-stopped"), True, False, ("stop", True)),
        (captured("node-stop-failed"), True, False, ("stop", False)),
        (captured("node-lost"), False, False, ("stop", False)),
        (captured("node-fenced"), False, True, None),
        (captured("node-running", TIMES), True, False, ("start", True)),
        (captured("node-fenced", ZEROES), False, True, None),
    ],
    ids=["running", "stopped", "stop-failed", "lost", "fenced", "times", "zeroes"],
)
def test_node_state_tells_a_lost_node_from_a_fenced_one(text, is_online, is_down, operation):
    state = output.parse_node_state(text)
    last = state.operations.get("r0")
    assert (state.is_online, state.is_down) == (is_online, is_down)
    assert (last and (last.name, last.is_success)) == operation


def test_summary_and_devices_are_read():
    assert output.parse_summary(captured("summary")) == output.Summary(
        nodes=frozenset({"alpha", "beta", "witness"}),
        is_fencing_enabled=True,
        has_fence_device=True,
        may_act=True,
        managed=frozenset({("power", "alpha"), ("r0", "alpha"), ("r0", "beta")}),
    )
    assert output.parse_devices(captured("devices")) == ["power"]


def test_deleted_attribute_has_no_value():
    assert set(output.parse_attribute(captured("notes-both"))) == {"alpha", "beta"}
    assert output.parse_attribute(captured("notes-deleted")) == {"alpha": "r0=ask%3A1&r1=x"}


@pytest.mark.parametrize(
    "parse",
    [partial(output.parse_history, node="beta"), output.parse_node_state, output.parse_summary],
)
@pytest.mark.parametrize(
    "text",
    ["", captured("history-fenced")[:400], captured("history-down"), captured("summary-down")],
    ids=["empty", "cut-off", "no-fencer", "no-cluster"],
)
def test_unusable_output_is_an_error(parse, text):
    with pytest.raises(output.PacemakerError):
        parse(text)
