"""What producers, consumers, operators and machines can do in a story."""
