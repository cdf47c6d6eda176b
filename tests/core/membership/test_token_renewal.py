"""Contact tokens are renewed under writes, and an interrupted renewal leaves one in common."""

import pytest

from repl.core.membership.token_renewal import RENEWAL_INTERVAL_S, TokenRenewal
from tests.core.pair_of_cores import data, established_pair


def stored_tokens(pair):
    return [node.metadata.record.peer(node.peer_name).tokens for node in pair.nodes]


def test_token_changes_once_an_interval_under_writes_and_never_when_idle():
    pair = established_pair()
    seen = set()
    for step in range(40):
        pair.alpha.write(0, data(step))
        pair.advance(0.5)
        on_alpha, on_beta = stored_tokens(pair)
        assert on_alpha == on_beta and len(on_alpha) == 1
        seen.add(on_alpha)
    assert 0 <= len(seen) - 20 / RENEWAL_INTERVAL_S <= 1
    pair.advance(10)
    idle = stored_tokens(pair)
    pair.advance(30)
    assert stored_tokens(pair) == idle


@pytest.mark.parametrize(
    ("node", "held"),
    [
        ("alpha", "hold_commits"),
        ("beta", "hold_incoming"),
        ("beta", "hold_commits"),
        ("alpha", "hold_incoming"),
    ],
)
def test_both_crash_at_a_step_of_the_renewal_and_meet_again(node, held):
    pair = established_pair()
    pair.alpha.write(0, data(1))
    pair.run()
    setattr(getattr(pair, node), held, True)
    pair.advance(0.5)
    assert pair.alpha.volume.record.peer("beta").tokens[1:], "a renewal is in progress"
    for each in pair.nodes:
        pair.restart(each)
    setattr(getattr(pair, node), held, False)
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.is_established and pair.beta.peer_state.is_established


def test_peer_that_ignores_renewals_is_still_recognised(monkeypatch):
    monkeypatch.setattr(TokenRenewal, "on_status", lambda self, fields: None)
    pair = established_pair()
    for step in range(20):
        pair.alpha.write(0, data(step))
        pair.advance(0.5)
    pair.cut()
    pair.connect()
    pair.run()
    assert pair.alpha.peer_state.is_established
