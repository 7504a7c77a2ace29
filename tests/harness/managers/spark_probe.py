"""A stand-in for a peer: prints its GPUs and its ancestors' PIDs, and waits on its lifeline."""

import json
import os
import sys

import psutil

if __name__ == "__main__":
    parents = [parent.pid for parent in psutil.Process().parents()]
    print(json.dumps({"gpus": os.getenv("CUDA_VISIBLE_DEVICES"), "parents": parents}), flush=True)
    while os.read(int(sys.argv[-1]), 4096):
        pass
