"""Pop consumption.

A consumer pops messages from any queue of a topic. The messages are then hidden from the other
consumers in its group until they are acknowledged or redelivered.

A *lease request* is the part of a pop that asks for messages from one queue. A *handle* (receipt
handle) identifies one delivery of a message, and is required to acknowledge the message.
"""
