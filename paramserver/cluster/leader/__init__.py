"""The leader: the one peer that changes the cluster map. Start reading at `service`."""
