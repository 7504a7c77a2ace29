"""DiLoCo's rounds on a shard."""
