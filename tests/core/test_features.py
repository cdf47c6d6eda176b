"""The list of features is whole, and no two of them claim the same thing."""

from __future__ import annotations

import pytest

from repl.core.state.feature import Feature, PollTime
from tests.core.pair_of_cores import Pair


@pytest.fixture
def features() -> list[Feature]:
    return Pair().alpha.volume.parts.features


def test_each_feature_is_in_the_list_once(features):
    listed = sorted(type(each).__name__ for each in features)
    assert listed == sorted(kind.__name__ for kind in Feature.__subclasses__())


@pytest.mark.parametrize(
    "claims",
    [
        lambda feature: feature.frames + feature.ordered_frames,
        lambda feature: feature.status_fields(),
        lambda feature: feature.hello_fields(),
    ],
    ids=["frame", "status", "hello"],
)
def test_no_two_features_claim_the_same(features, claims):
    claimed = [each for feature in features for each in claims(feature)]
    assert claimed and len(claimed) == len(set(claimed))


def test_a_feature_that_has_a_poll_says_when_it_runs(features):
    for kind in map(type, features):
        is_polled = kind.poll_time is not PollTime.NEVER
        assert is_polled == ("poll" in vars(kind)) == ("needs_poll" in vars(kind)), kind
