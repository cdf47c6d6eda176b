"""The sentences on backups that a weaker `keep` will delete."""

import pytest

from repl.messages.expiry import describe_expiries, describe_expiry

SENTENCES = [
    (
        {"in_s": 86400, "count": 2, "ids": ["a", "b"], "kept_by": "{ last = 14 }"},
        "2 backups will be deleted in 1 d (1970-01-02 00:00 UTC): a, b. "
        "To prevent that, put keep = { last = 14 } back.",
    ),
    (
        {"in_s": 60, "count": 9, "ids": ["a"], "kept_by": ""},
        "9 backups will be deleted in 1 min (1970-01-01 00:01 UTC): a and 8 more. "
        "To prevent that, remove or widen keep.",
    ),
    (
        {"in_s": 0, "count": 1, "ids": ["a"], "kept_by": ""},
        "1 backup will be deleted at the schedule's next run: a. "
        "To prevent that, remove or widen keep.",
    ),
    (
        {"in_s": 0, "count": 1, "ids": ["a"], "kept_by": "{ last = 2 }", "every_s": 86400},
        "1 backup will be deleted at the schedule's next run: a. "
        'To prevent that, go back to every = "1d" with keep = { last = 2 }.',
    ),
]


@pytest.mark.parametrize(("group", "sentence"), SENTENCES)
def test_the_sentence_says_which_backups_go_and_when(group, sentence):
    assert describe_expiry(group, 0) == sentence


def test_the_later_of_many_deletions_share_one_sentence():
    groups = [
        {"in_s": days * 86400, "count": 1, "ids": [name], "kept_by": ""}
        for days, name in enumerate("abcd", 1)
    ]
    later = "2 more will be deleted sooner than before, within 4 d: c, d."
    assert describe_expiries(groups, 0)[2:] == [later]
