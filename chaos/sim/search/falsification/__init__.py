"""Measures how strict the model is, by falsifying histories that it has accepted."""
