"""shop.Stock in a stock grpcio server, with the features that its arguments name.

Usage: stock_server.py PORT [reflection] [gzip] [name=NAME]. SIGUSR1 makes it report NOT_SERVING.
"""

import signal
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import stock_pb2
import stock_pb2_grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection


def level(context: Any, **fields: object) -> Any:
    """A named server is called with the cluster's tokens. Each of its responses says who has served whom."""
    if name:
        metadata = dict(context.invocation_metadata())
        assert "authorization" not in metadata and "p2p-hop" not in metadata, metadata
        fields |= {"process": name, "caller": metadata.get("p2p-principal")}
    return stock_pb2.Level(**fields)


class Stock:
    def Get(self, item: Any, context: Any) -> Any:
        if not item.name:
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, "which item?")
        caller = dict(context.invocation_metadata()).get("authorization")
        return level(context, name=item.name, amount=7 if name else None, caller=caller)

    def Watch(self, item: Any, context: Any) -> Iterator[Any]:
        yield from (level(context, amount=amount) for amount in range(item.amount))
        ended = threading.Event()
        if item.name == "for ever" and context.add_callback(ended.set):
            ended.wait()
            print("a watch has ended", flush=True)

    def Count(self, items: Iterator[Any], context: Any) -> Any:
        return level(context, amount=sum(item.amount for item in items))

    def Trade(self, items: Iterator[Any], context: Any) -> Iterator[Any]:
        return (level(context, amount=item.amount + 1) for item in items)


port, *features = sys.argv[1:]
name = "".join(feature.removeprefix("name=") for feature in features if feature.startswith("name="))
server = grpc.server(ThreadPoolExecutor(16), compression=grpc.Compression.Gzip if "gzip" in features else None)
stock_pb2_grpc.add_StockServicer_to_server(Stock(), server)
checks = health.HealthServicer()
health_pb2_grpc.add_HealthServicer_to_server(checks, server)
if "reflection" in features:
    reflection.enable_server_reflection(["shop.Stock", reflection.SERVICE_NAME], server)
server.add_insecure_port(f"127.0.0.1:{port}")
signal.signal(signal.SIGUSR1, lambda *_: checks.set("", health_pb2.HealthCheckResponse.NOT_SERVING))
server.start()
print("ready", flush=True)
server.wait_for_termination()
