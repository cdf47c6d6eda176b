"""The migration rule in single scenarios. gamma is the source, and delta the target."""

from dataclasses import replace

import pytest

from repl.core.actions import Acquire, Fence, Release
from repl.core.handshake import hello
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.holder import Dismissal, Hold
from repl.core.wire import Fields, PeerError
from tests.core.holder.test_holding import Pair


class Migration(Pair):
    """gamma and delta both hold the volume."""

    def __init__(self):
        super().__init__()
        self.source = self.acquire("gamma")
        self.target = self.acquire("delta", beside="gamma")

    def served(self, node=None):
        """Return the nodes whose tickets are admitted."""
        tickets = (self.source, self.target)
        return [each.hold.node for each in tickets if not self.judge(node or self.alpha, each)]

    def status(self):
        return self.alpha.core.holding.status_fields()


@pytest.fixture
def two():
    return Migration()


@pytest.fixture
def old_peer(monkeypatch):
    build = hello.build
    monkeypatch.setattr(hello, "build", lambda **it: replace(build(**it), shares_holds=False))


def test_both_holders_are_served_and_stored_on_the_secondary(two):
    assert two.served() == ["gamma", "delta"]
    assert two.beta.stored_facts().holds.current == (Hold("gamma", 1), Hold("delta", 2))


def test_a_repeated_acquire_beside_changes_nothing(two):
    assert two.acquire("delta", beside="gamma") == two.target


@pytest.mark.parametrize(("leaving", "staying"), [("gamma", "delta"), ("delta", "gamma")])
@pytest.mark.parametrize("way", ["release", "fence", "takeover"])
def test_either_holder_can_leave_and_the_other_keeps_its_ticket(two, way, leaving, staying):
    hold = two.alpha.core.record.holds.of(leaving)
    actions = {
        "release": Release(leaving),
        "fence": Fence(two.source.volume_id, hold),
        "takeover": Acquire(staying, force=True),
    }
    assert two.tell(two.alpha, actions[way]) == ""
    assert two.served() == [staying]
    assert two.beta.stored_facts().holds.nodes == [staying]


def test_a_takeover_by_a_third_node_ends_both_holds(two):
    two.acquire("epsilon", force=True)
    assert two.served() == []


@pytest.mark.parametrize(
    "action",
    [
        Acquire("gamma"),
        Acquire("gamma", stale=1),
        Acquire("delta"),
        Acquire("epsilon"),
        Acquire("epsilon", beside="gamma"),
        Acquire("delta", beside="epsilon"),
    ],
    ids=str,
)
def test_two_holders_keep_out_every_other_acquire(two, action):
    assert two.tell(two.alpha, action) == "VOLUME_HELD"
    assert two.served() == ["gamma", "delta"]


def test_a_node_that_does_not_hold_cannot_be_joined():
    pair = Pair()
    assert pair.tell(pair.alpha, Acquire("delta", beside="gamma")) == "NOT_ATTACHED"
    pair.acquire("delta")
    assert pair.tell(pair.alpha, Acquire("delta", beside="gamma")) == "NOT_ATTACHED"
    assert pair.tell(pair.alpha, Acquire("epsilon", beside="gamma")) == "VOLUME_HELD"


def test_the_ticket_of_a_cancelled_migration_is_of_no_use_in_the_next(two):
    two.tell(two.alpha, Release("delta"))
    assert two.acquire("delta", beside="gamma").hold == Hold("delta", 3)
    assert two.served() == ["gamma"]


def test_a_new_attachment_of_one_holder_replaces_only_its_own_number(two):
    again = two.acquire("gamma", stale=1, beside="delta")
    assert two.served() == ["delta"]
    assert two.judge(two.alpha, again) == ""


def test_a_delayed_attach_does_not_undo_the_release_of_the_target(two):
    two.tell(two.alpha, Release("delta"))
    assert two.tell(two.alpha, Acquire("delta", stale=2, beside="gamma")) == "HOLD_LOST"


def test_a_release_waits_for_the_report_of_its_own_dismissal(two, monkeypatch):
    dismissals, verdicts = [], []
    monkeypatch.setattr(two.alpha.client_port, "dismiss", dismissals.append)
    holding = two.alpha.core.holding
    two.alpha.command(Release("gamma"), verdicts.append)
    two.alpha.turn(lambda: holding.on_dismissed(Dismissal("gamma", -1)))
    two.world.clock.run_until(two.world.clock.now_s + 5)
    assert not verdicts
    assert holding.judge_client(two.source).code == "VOLUME_BUSY"
    assert holding.judge_client(two.target).ok
    two.alpha.turn(lambda: holding.on_dismissed(*dismissals))
    two.wait(lambda: verdicts)
    assert verdicts[0].ok


def test_a_release_that_gives_up_leaves_both_holders_served(two, monkeypatch):
    monkeypatch.setattr(two.alpha.client_port, "dismiss", lambda _dismissal: None)
    assert two.tell(two.alpha, Release("gamma")) == "VOLUME_BUSY"
    assert two.served() == ["gamma", "delta"]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_power_loss_of_both_replicas_ends_every_hold(two, is_cancelled):
    if is_cancelled:
        two.tell(two.alpha, Release("delta"))
    two.world.power_loss(two.alpha, two.beta)
    two.alpha.start()
    two.beta.start()
    two.wait(two.world.established)
    assert two.served() == []


def test_a_forced_promotion_ends_both_holds(two):
    two.alpha.crash()
    two.wait(lambda: not two.beta.core.state.peers["alpha"].connected)
    two.promote(two.beta, PromoteRequest("alpha"))
    assert two.served(two.beta) == []


def test_the_status_names_both_holders(two):
    status = two.status()
    assert status["holder"] == {"node": "gamma", "number": 1}
    since_s = two.alpha.core.record.generation.made_at_s
    assert status["second_holder"] == {"node": "delta", "number": 2, "since_s": since_s}


def test_only_the_hold_that_stays_of_two_counts_as_migrated(two):
    assert not two.status()["has_migrated"]
    two.tell(two.alpha, Release("gamma"))
    assert two.status()["has_migrated"]
    two.acquire("delta", stale=2)
    assert not two.status()["has_migrated"]


@pytest.mark.usefixtures("old_peer")
def test_a_second_holder_is_refused_beside_an_older_peer():
    pair = Pair()
    source = pair.acquire("gamma")
    assert pair.tell(pair.alpha, Acquire("delta", beside="gamma")) == "PEER_TOO_OLD"
    assert pair.judge(pair.alpha, source) == ""
    assert not pair.alpha.core.parts.writes.freezes.is_frozen


def test_an_older_peer_stays_out_while_it_would_lose_a_hold(request):
    pair = Pair()
    pair.beta.crash()
    pair.acquire("gamma")
    pair.acquire("delta", beside="gamma")
    request.getfixturevalue("old_peer")
    pair.beta.start()
    for leaving in ("delta", "gamma"):
        pair.world.clock.run_until(pair.world.clock.now_s + 5)
        assert pair.alpha.core.record.alone
        assert pair.tell(pair.alpha, Release(leaving)) == ""
    pair.wait(pair.world.established)


def test_a_record_without_the_new_marks_matches_neither_ticket(two):
    rewritten = replace(two.alpha.core.record.generation, second_holder="", shared_number=0)
    assert {two.source.hold, two.target.hold}.isdisjoint(rewritten.holds.current)
    assert rewritten.holds.last_number == two.target.hold.number


@pytest.mark.parametrize(
    "marks",
    [{"holder": ""}, {"second_holder": "gamma"}, {"shared_number": 0}, {"shared_number": 2}],
    ids=str,
)
def test_a_generation_with_impossible_holders_is_refused(two, marks):
    body = hello.generation_to_json(two.alpha.core.record.generation)
    with pytest.raises(PeerError, match="holders"):
        hello.generation_from_fields(Fields("GENERATION", body | marks))
