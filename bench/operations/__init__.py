"""Figures of day-to-day operations: what a reload, a grow, a verify and monitoring cost."""
