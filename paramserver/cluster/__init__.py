"""The cluster map, leader duties, failure detection, and the chain replication protocol."""
