"""The parts of scripts/docs.py."""
