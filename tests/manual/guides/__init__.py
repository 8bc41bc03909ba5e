"""One module for each guide, with the tests that follow it."""
