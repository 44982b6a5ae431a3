"""The product's promises to its users, as a program that judges a history.

Invariant: The model sees only what clients and operators see, and imports nothing from the product.
"""
