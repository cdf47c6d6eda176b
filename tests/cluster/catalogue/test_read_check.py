"""The key `read_check` in the catalogue, also beside a node that does not know it."""

import pytest

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.reports import READ_CHECK_LEVEL
from repl.messages.errors import UsageError
from tests.cluster.catalogue.three import Cluster


def test_each_replica_runs_with_the_value():
    cluster = Cluster().create("ab", "read_check=strict")
    assert keys.settings_on("b", cluster.volume, may_create=False).read_check == "strict"


def test_strict_is_refused_without_digests():
    with pytest.raises(UsageError) as refusal:
        Cluster().plan("read_check=strict", "digests=false")
    assert refusal.value.why.startswith("read_check")


@pytest.mark.parametrize(
    ("changes", "older", "count"),
    [(["read_check=strict"], "b", 1), (["read_check=strict"], "c", 0), ([], "b", 0)],
)
def test_a_note_tells_of_an_older_node_only_if_it_would_ignore_the_key(changes, older, count):
    cluster = Cluster().create("ab", *changes)
    cluster.change_report(older, feature_level=READ_CHECK_LEVEL - 1)
    assert len(keys.notes_on_old_nodes(cluster.view, cluster.volume)) == count
