"""The pages: each is a function from a `PageRequest` to a response, listed in `console.app`."""
