"""The suites of scripts/bench, and their parts."""
