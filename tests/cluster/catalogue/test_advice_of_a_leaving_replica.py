"""What a node advises for one of three replicas that is leaving it."""

from repl.api.status import read_volume
from repl.node.supervisor.catalogue import reporting
from tests.api import three


def test_a_replica_that_is_moving_away_advises_no_promotion():
    status = three.cut_off() | {"disk_state": "outdated"}
    status["promotable"] = status["promotable"] | {"ok": False}
    advised = reporting.with_move_advice(
        read_volume(status), node="gamma", is_newcomer=False, successor="delta"
    )
    assert "moving to delta" in advised["why"]
    assert "promote" not in advised["next"]
    assert "replctl list db" in advised["next"]
