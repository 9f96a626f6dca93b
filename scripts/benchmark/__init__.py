"""The parts of scripts/bench and of the suites that it starts."""
