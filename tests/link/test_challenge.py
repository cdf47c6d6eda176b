"""When an established connection is kept, and when a new one replaces it."""

import pytest

from repl.link.challenge import SILENCE_S, Outcome, Signs, decide
from repl.link.dialer import OFFER_BACKOFF_S_MIN
from repl.node.worker.connector import LOOK_INTERVAL_S

SILENT = Signs(SILENCE_S, False, SILENCE_S, has_unread_data=False, has_hung_up=False)


def test_connection_that_stays_silent_is_replaced():
    assert decide(SILENT) is Outcome.REPLACE


def test_connection_that_answers_is_kept_however_late():
    assert decide(SILENT._replace(waited_s=60, silent_s=60, has_answered=True)) is Outcome.KEEP


def test_connection_that_has_ended_is_replaced_at_once():
    ended = Signs(0, False, 0, has_unread_data=True, has_hung_up=True)
    assert decide(ended) is Outcome.REPLACE


@pytest.mark.parametrize(
    "signs",
    [
        pytest.param(SILENT._replace(waited_s=0, silent_s=12), id="idle before the ping"),
        pytest.param(SILENT._replace(waited_s=60, silent_s=0), id="answer queued behind data"),
        pytest.param(SILENT._replace(has_unread_data=True), id="this node does not read"),
    ],
)
def test_connection_that_may_still_answer_is_waited_for(signs):
    assert decide(signs) is Outcome.UNDECIDED


def test_delays_of_a_restarted_peer_add_up_to_less_than_a_second():
    assert OFFER_BACKOFF_S_MIN + SILENCE_S + LOOK_INTERVAL_S < 1
