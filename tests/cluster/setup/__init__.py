"""Tests of `replctl cluster`."""
