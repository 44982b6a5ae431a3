"""`make gate` and `make soak`: the checks of a release. See docs/internals/releasing.md."""
