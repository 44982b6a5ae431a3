"""`make release-check`: runs every long check on one commit. See docs/internals/releasing.md."""
