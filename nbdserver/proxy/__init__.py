"""The processes that encrypt for TLS clients."""
