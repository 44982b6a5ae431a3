"""Pop consumption.

A consumer pops messages from any queue of a topic. The messages are then hidden from the other
consumers in its group until they are acknowledged or redelivered.
"""
