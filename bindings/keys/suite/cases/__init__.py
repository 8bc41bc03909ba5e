"""Each function `test_*` is a case. It gets a `Gate` with a new key, for each of the servers that it names."""
