"""A `ReplicaReport` from its fields as a node publishes them, which is without their parts."""

import dataclasses

from repl.cluster.catalogue.model.reports import REPORT_PARTS, ReplicaReport


def report_with(*identity, **fields):
    """Return a new report. `identity` is its name, its replica's id, and so on."""
    return changed_report(ReplicaReport(*identity), **fields)


def changed_report(report, **fields):
    """Return a report with other values for these fields, in whichever part they are."""
    for name in REPORT_PARTS:
        part = getattr(report, name)
        names = fields.keys() & {each.name for each in dataclasses.fields(part)}
        fields[name] = dataclasses.replace(part, **{each: fields.pop(each) for each in names})
    return dataclasses.replace(report, **fields)
