"""Bugs that the product once had, which are planted again to measure what the search finds."""
