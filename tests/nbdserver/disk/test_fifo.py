"""`Fifo` beside the standard library's queue."""

import random
from collections import deque

from nbdserver.disk.fifo import Fifo


def test_it_keeps_the_order_of_a_deque_while_it_wraps_and_grows():
    dice, fifo, model = random.Random(1), Fifo(), deque()
    for number in range(2000):
        name = dice.choice(("append", "append", "appendleft", "popleft", "popleft"))
        if name != "popleft":
            getattr(fifo, name)(number), getattr(model, name)(number)
        elif model:
            assert fifo.first() == model[0] and fifo.popleft() == model.popleft()
        assert fifo.count == len(model)
    assert fifo.take_all() == list(model) and not fifo.count
