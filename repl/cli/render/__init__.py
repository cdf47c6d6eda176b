"""Turns the status into text for a terminal."""
