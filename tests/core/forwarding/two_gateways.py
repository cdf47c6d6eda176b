"""Two gateways on pretended volumes, moved one step at a time. A request is its own name."""

import itertools

from repl.core.forwarding.gateway import Gateway
from repl.core.forwarding.view import GatewayView
from repl.core.model.lineage import Generation, Origin
from repl.core.model.timeouts import Timeouts

SIZE_BYTES = 1 << 20
BLOCK = 4096
FLUSH = "the gateway's flush"
FIRST = Generation(1, 100, 1, (1, 2), True, Origin.PROMOTED, 0)


class Side:
    """One gateway, and what it has asked for so far."""

    def __init__(self, node_id, ids):
        self.node_id, self._ids = node_id, ids
        self.view = GatewayView(False, node_id, 7, SIZE_BYTES, (FIRST,), True)
        self.now_s = 0.0
        self.restart()

    def restart(self):
        """Replace the worker, which forgets everything but the view."""
        self.view = self.view._replace(serving=False)
        self.gateway = Gateway(self.view, self._ids.__next__, self.now_s, Timeouts())
        #: Jobs in the volume, and the names of all that it was ever given.
        self.jobs, self.executed = [], []
        self.outgoing, self.answered, self.released, self.closed = [], [], [], {}
        self.wants_generation = False

    def collect(self):
        while not (effects := self.gateway.take()).empty:
            self.closed |= {client: reason.value for client, reason in effects.close}
            self.outgoing += effects.send
            self.answered += [op for op, _ in effects.answers]
            self.released += effects.released
            self.jobs += effects.submit
            self.executed += [job.op or FLUSH for job in effects.submit]
            self.wants_generation |= effects.new_generation
            for token in effects.new_writers:
                self.gateway.settled(token)

    def see(self, **changes):
        self.view = self.view._replace(**changes)
        self.gateway.observe(self.view)
        self.collect()

    def extend(self, *, alone, origin=Origin.ALONE, answered=True, **changes):
        """Store a generation with this node as its primary."""
        lineage = self.view.lineage
        members = (self.node_id,) if alone else (1, 2)
        counter = lineage[0].counter + 1
        newest = Generation(counter, next(self._ids), self.node_id, members, answered, origin, 0)
        self.see(lineage=(newest, *lineage), **changes)

    def connect(self, client, pinned=False):
        self.gateway.connect(client, pinned)
        self.collect()

    def disconnect(self, client):
        self.gateway.disconnect(client)
        self.collect()

    def request(self, client, op, block, writes=True):
        self.gateway.request(client, op, writes, block * BLOCK, BLOCK)
        self.collect()

    def finish(self, *names):
        """Let the volume answer the named jobs, or all that it has."""
        for job in [job for job in self.jobs if not names or (job.op or FLUSH) in names]:
            self.jobs.remove(job)
            self.gateway.done(job, None)
        self.collect()

    def demote(self):
        self.see(serving=False)
        for job in self.jobs:
            self.gateway.dropped(job)
        self.jobs = []

    def wait(self, seconds):
        for _ in range(round(seconds * 5)):
            self.now_s += 0.2
            self.gateway.tick(self.now_s)
            self.collect()


class Gateways:
    """alpha is primary, the two are in a session, and each has a client that has written."""

    def __init__(self):
        ids = itertools.count(1000)
        self.sides = self.alpha, self.beta = Side(1, ids), Side(2, ids)
        self.alpha.see(serving=True)
        self.link()
        for side, client in ((self.alpha, "a"), (self.beta, "b")):
            side.connect(client)
            side.request(client, "first", 200)
            self.run()
        for side in self.sides:
            side.wait(0.2)
            side.executed, side.answered = [], []
        self.deliver()

    def link(self):
        self.cut()
        for side in self.sides:
            side.gateway.link_up()
            side.collect()
        self.deliver()

    def cut(self):
        """Break the link, and lose what is on its way."""
        for side in self.sides:
            side.gateway.link_down()
            side.collect()
            side.outgoing = []

    def deliver(self):
        while self.alpha.outgoing or self.beta.outgoing:
            for sender, receiver in (self.sides, self.sides[::-1]):
                messages, sender.outgoing = sender.outgoing, []
                for message in messages:
                    receiver.gateway.receive(message)
                receiver.collect()

    def run(self):
        """Deliver and answer until nothing moves."""
        self.deliver()
        while self.alpha.jobs or self.beta.jobs:
            for side in self.sides:
                side.finish()
            self.deliver()

    def switch(self, old, new):
        old.demote()
        new.see(lineage=old.view.lineage)
        new.extend(alone=False, origin=Origin.PROMOTED, serving=True)
        old.see(lineage=new.view.lineage)

    def part(self):
        """Cut everything, and let alpha continue without beta."""
        self.cut()
        self.beta.see(peer_forwards=None)
        self.alpha.extend(alone=True, peer_forwards=None)
