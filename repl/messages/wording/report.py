"""Remedies for `replctl report`."""

REMEDIES = {
    "REPORT_FILE": "Give `replctl report` a file that does not exist, on a disk with free space.",
}
