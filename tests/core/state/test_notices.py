"""A standing notice reaches the peer before the data that follows it."""

from repl.core.model.failover import Notice
from tests.core.pair_of_cores import data, established_pair


def listen(node):
    """Return a list that gets each notice of the node's peer, with the node's first byte then."""
    heard = []
    node.hears = lambda notice: heard.append((notice, node.disk[0]))
    return heard


def test_it_precedes_a_resync():
    pair = established_pair()
    heard = listen(pair.beta)
    pair.cut()
    pair.alpha.begin_turn().set_standing_notice("new")
    pair.alpha.write(0, data(1))
    pair.advance(60)
    pair.connect()
    pair.run()
    assert (heard, pair.beta.disk[0]) == ([(Notice("alpha", "new"), 0)], 1)


def test_a_change_is_sent_once():
    pair = established_pair()
    heard = listen(pair.beta)
    for text in ("old", "new", "new"):
        pair.alpha.begin_turn().set_standing_notice(text)
        pair.run()
    assert [notice.text for notice, _byte in heard] == ["old", "new"]


def test_a_primary_is_not_told():
    pair = established_pair()
    heard = listen(pair.alpha)
    pair.beta.begin_turn().set_standing_notice("new")
    pair.run()
    pair.cut()
    pair.connect()
    pair.run()
    assert heard == []


def test_without_a_primary_both_nodes_are_told():
    pair = established_pair(primary=False)
    heard = [listen(node) for node in pair.nodes]
    pair.cut()
    for node in pair.nodes:
        node.begin_turn().set_standing_notice(node.name)
    pair.connect()
    pair.run()
    assert heard == [[(Notice("beta", "beta"), 0)], [(Notice("alpha", "alpha"), 0)]]
