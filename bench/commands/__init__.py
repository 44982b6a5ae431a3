"""The benchmark of the commands, the `Admin` class and the console."""
