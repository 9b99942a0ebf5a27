"""Consume as RocketMQ's push consumer does: Spark pulls into a buffer per queue, and the group's own processes call.

commit log --buffered_reader.py--> buffer.py --pool.py, processes.py--> the group's processes (listener.py)
                                       |                                      |
                 offset = the lowest unfinished message <------ results ------+
"""
