"""The process that serves one volume: its commands, clients and peer connection."""
