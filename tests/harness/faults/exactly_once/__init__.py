"""Shards that fail while clients push over links that lose, and what counted in the end.

marks        a push's marks in the weights: they tell how often each slice applied it
links        the clients' connections, which lose pushes and answers
readers      pull meanwhile, and notice if a push is taken back
cuts         the links between peers, which are cut one way
fail_points  the moments in the life of a push at which a shard can be told to die
shards       the processes that are killed, frozen and started again
cluster      these shards together, and when they are whole again
trial        plays it, and compares the weights with what was acknowledged
"""
