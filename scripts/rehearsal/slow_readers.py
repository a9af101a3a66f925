"""Clients that, one after the other, request large exports and read them late."""

import time
from contextlib import ExitStack

import grpc
import orders_pb2
import orders_pb2_grpc

CLIENTS = 8
STREAMS = 24
# Without probes, grpcio keeps its windows small, so the data waits in the node.
OPTIONS = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]

# Each connection stays open, so that the next goes to another thread of the node.
with ExitStack() as channels:
    for _ in range(CLIENTS):
        stub = orders_pb2_grpc.OrdersStub(channels.enter_context(grpc.insecure_channel("grpc.p2p.internal", OPTIONS)))
        streams = [stub.Export(orders_pb2.Order(), timeout=30) for _ in range(STREAMS)]
        time.sleep(1.5)
        assert all(len(list(stream)) == 1 for stream in streams)
