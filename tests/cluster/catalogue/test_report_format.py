"""A replica's report has parts in the code, and is one flat object in JSON."""

import dataclasses
import json

import pytest

from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.reports import REPORT_PARTS, NodeReport, ReplicaReport
from tests.support.replica_reports import report_with

#: Some fields of the report itself, and one of each part, as release 0.5 publishes them.
PUBLISHED = {
    "is_serving": True,
    "level": "ok",
    "generation": 3,
    "holder": "beta",
    "percent": 40,
    "is_full": True,
    "follower": "gamma",
}
REPORT = NodeReport(replicas={"db": report_with("db", **PUBLISHED)})


def text_with(replicas):
    return json.dumps({"format": 1, "replicas": replicas})


def test_a_report_is_published_flat():
    published = json.loads(encoding.encode(REPORT))["replicas"]["db"]
    assert published.items() >= PUBLISHED.items()
    assert published.keys().isdisjoint(REPORT_PARTS)


def test_a_flat_report_is_read_into_its_parts():
    assert encoding.decode(NodeReport, text_with({"db": {"name": "db", **PUBLISHED}})) == REPORT


def test_no_two_fields_share_a_name():
    report = ReplicaReport("db")
    records = [report, *(getattr(report, part) for part in REPORT_PARTS)]
    names = [field.name for each in records for field in dataclasses.fields(each)]
    assert len(names) == len(set(names))


@pytest.mark.parametrize("replicas", [[], {"db": 1}, {"db": {"name": "db", "level": 1}}])
def test_a_damaged_report_is_unreadable(replicas):
    with pytest.raises(encoding.Unreadable):
        encoding.decode(NodeReport, text_with(replicas))
