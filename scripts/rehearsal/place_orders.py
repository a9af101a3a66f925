"""Calls shop.Orders/Place at the listener, and prints how many calls failed. Usage: place_orders.py COUNT"""

import sys

import grpc

with grpc.insecure_channel("grpc.p2p.internal") as channel:
    place = channel.unary_unary("/shop.Orders/Place")
    print(sum(place.future(b"", timeout=1).exception() is not None for _ in range(int(sys.argv[1]))))
