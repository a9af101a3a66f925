"""Calls the services of any_service.py at a listener until it is killed. Needs grpcio.

Usage: any_caller.py ADDRESS CALLS_PER_SECOND SERVICE..."""

import collections
import random
import sys
import time

import grpc

address, pace, *services = sys.argv[1:]
with grpc.insecure_channel(address) as channel:
    # An Item encoded by hand, and one without a name.
    calls = [("Get", b"\n\x03tea")] * 13 + [("List", b"")] * 6 + [("Put", b"\n\x03tea")]
    # A call without a reference is cancelled.
    held = collections.deque(maxlen=1000)
    while True:
        method, request = random.choice(calls)
        held.append(channel.unary_unary(f"/{random.choice(services)}/{method}").future(request, timeout=5))
        time.sleep(random.expovariate(float(pace)))
