"""A peer that leaves while this node is being promoted leaves a primary."""

from __future__ import annotations

from repl.core import actions
from repl.core.model.states import Task
from repl.core.wire import Type
from tests.core.pair_of_cores import Node, Pair, data, established_pair


def promoting_pair() -> Pair:
    """alpha is being promoted, which its disk holds up; beta has agreed and knows no more of it."""
    pair = established_pair(primary=False)
    pair.alpha.promote()
    while pair.alpha.volume.state.role_task is not Task.PROMOTING:
        pair.alpha.step()
        pair.beta.step()
    pair.alpha.hold_commits = pair.alpha.hold_syncs = True
    pair.run()
    return pair


def sent(node: Node, kind: Type) -> bool:
    return any(header.type is kind for header in node.sent)


def test_a_stop_amid_a_promotion_gives_no_right_that_lasts() -> None:
    pair = promoting_pair()
    pair.beta.leave()
    pair.run()
    assert not pair.alpha.metadata.record.holds_release
    pair.alpha.hold_commits = pair.alpha.hold_syncs = False
    pair.run()
    assert pair.alpha.volume.is_primary and pair.alpha.metadata.record.alone
    assert not pair.alpha.metadata.record.holds_release
    assert not sent(pair.alpha, Type.LEAVE_STORED)


def test_a_copy_is_given_up_amid_a_promotion_only_when_the_primary_goes_on_without_it() -> None:
    pair = promoting_pair()
    alpha, beta = pair.nodes
    # The end of a join may end what beta has agreed to, before the promotion has begun.
    beta.begin_turn().state.end_agreement(beta.peer_state)
    number = beta.ask(actions.StartFullResync("alpha", "uid 0"))
    pair.run()
    alpha.hold_commits = alpha.hold_syncs = False
    pair.run()
    write = alpha.write(0, data(7))
    pair.run()
    assert number not in beta.answers and not beta.metadata.record.inconsistent
    pair.connect()
    pair.run()
    assert beta.answers[number].ok and beta.metadata.record.inconsistent
    assert alpha.metadata.record.alone and write in alpha.replies
