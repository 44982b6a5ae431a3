"""The page handlers, which map a `PageRequest` to a response. `console.app` lists them."""
