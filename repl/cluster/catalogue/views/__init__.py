"""The cluster as `replctl list` and the web page show it, with its warnings."""
