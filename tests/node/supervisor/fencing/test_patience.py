"""Simulated syncs: none is cut short while it is idle and makes progress, and none is endless."""

from hypothesis import given
from hypothesis import strategies as st

from repl.node.supervisor.fencing.patience import IN_USE_S, STALL_S, Patience, SyncState

#: One request of the primary: the time since the last one, the sectors that were written in it,
#: whether a process has the device open for writing, and whether the volume takes no writes.
POLLS = st.lists(
    st.tuples(st.integers(0, 12), st.sampled_from([0, 0, 8]), st.booleans(), st.booleans()),
    max_size=40,
)


def states_of(polls):
    """Yield each verdict with the history up to it, and end with the first that permits a fence."""
    patience = Patience(0, 0)
    now_s = written = 0
    history = []
    for pause_s, sectors, has_writer, is_frozen in polls:
        now_s += pause_s
        written += sectors
        history.append((now_s, sectors, has_writer, is_frozen))
        if is_frozen:
            patience.excuse(now_s)
        state = patience.judge(now_s, written, has_writer=has_writer)
        yield state, history
        if not state.is_running:
            return


def is_stuck(history):
    since_s = history[-1][0] - STALL_S
    recent = [each for each in history if each[0] >= since_s]
    return since_s > 0 and not any(sectors or is_frozen for _, sectors, _, is_frozen in recent)


def is_used_for_long(history):
    now_s, _, has_writer, _ = history[-1]
    since_s = now_s - IN_USE_S
    was_frozen = any(is_frozen for at_s, _, _, is_frozen in history if at_s >= since_s)
    return has_writer and since_s > 0 and not was_frozen


@given(POLLS)
def test_a_holder_may_be_fenced_exactly_when_it_is_stuck_or_stays_in_use(polls):
    for state, history in states_of(polls):
        may_be_fenced = is_stuck(history) or is_used_for_long(history)
        assert state.is_running != may_be_fenced


def test_an_idle_device_that_makes_progress_has_no_time_limit():
    polls = [(10, 8, False, False)] * 1000
    assert {state for state, _ in states_of(polls)} == {SyncState.RUNNING}
