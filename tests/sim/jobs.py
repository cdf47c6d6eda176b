"""The jobs of an outbox as tuples, for tests that use most of their fields."""

from operator import attrgetter

disk_fields = attrgetter("op", "kind", "offset", "length")
apply_fields = attrgetter("peer", "kind", "seq", "offset", "length", "flags", "payload")
send_fields = attrgetter("kind", "seq", "offset", "length", "generation", "flags", "source")
