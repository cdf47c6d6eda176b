"""`resync --full` on the third replica of a volume."""

from repl.core.actions import StartFullResync
from tests.sim.three.cases import in_sync


def test_the_primary_drops_a_follower_that_asks_for_a_full_resync():
    with in_sync() as three:
        three.write(three.a)
        verdicts = []
        three.c.command(StartFullResync(three.a.name, "an operator"), verdicts.append)
        three.until(lambda: verdicts)
        assert verdicts[0].ok, verdicts[0]
        three.recover()
