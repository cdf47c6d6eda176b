"""The charts' history is bounded in time, and has gaps where nothing was counted."""

from repl.node.http.web.history import KEPT_S, History
from tests.api.test_activity import reading


def test_history_keeps_ten_minutes_of_the_volumes_that_exist():
    history = History()
    for second in range(700):
        pid = 1 if second < 650 else 2
        history.sample([reading(second, 300 * second, pid), reading(second, name="r1")], second)
    times = [point[0] for point in history.after("r0", -1)]
    assert times == [second for second in range(699 - int(KEPT_S), 700) if second != 650]
    assert history.after("r0", 698) == [(699, 0, 300, 3, None, None, None)]
    history.sample([reading(700)], 700)
    assert history.after("r1", -1) == []
