"""Keeping a store in order: listing, checking, retention and pruning."""
