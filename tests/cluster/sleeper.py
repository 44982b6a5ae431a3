"""A program that prints its process id and then waits forever."""

import os
import signal

print(os.getpid(), flush=True)
signal.pause()
