"""The supervisor's parts for monitoring: the hook and the web page."""
