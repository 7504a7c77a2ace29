"""OpenCL device management: discovery, probing, selection, queues, memory and the program cache."""
