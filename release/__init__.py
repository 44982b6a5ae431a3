"""`make release-check`: runs every long check. See docs/internals/releasing.md."""
