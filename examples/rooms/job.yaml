name: rooms
# One server has each document, and the next one waits until that server has stored it.
consistency: exclusive
