"""shop.Orders in a stock grpcio server. Usage: orders_server.py HOST SECONDS_TO_START [STATUS | hang]

With the last argument, Place is broken in that way, while health checks pass.
"""

import signal
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import orders_pb2
import orders_pb2_grpc
from grpc_reflection.v1alpha import reflection


class Orders:
    def Get(self, _order: Any, _context: Any) -> Any:
        return orders_pb2.Order(host=sys.argv[1])

    def Place(self, order: Any, context: Any) -> Any:
        for fault in sys.argv[3:]:
            while fault == "hang" and context.is_active():
                time.sleep(0.1)
            context.abort(getattr(grpc.StatusCode, fault, grpc.StatusCode.CANCELLED), "a bad release")
        return self.Get(order, context)

    def Export(self, _order: Any, _context: Any) -> Iterator[Any]:
        # It fits into a node's window, so a slow reader holds no thread here.
        yield orders_pb2.Order(host="x" * 250_000)

    def Watch(self, order: Any, context: Any) -> Iterator[Any]:
        while context.is_active():
            yield self.Get(order, context)
            time.sleep(1)


time.sleep(float(sys.argv[2]))
server = grpc.server(ThreadPoolExecutor(32))
orders_pb2_grpc.add_OrdersServicer_to_server(Orders(), server)
reflection.enable_server_reflection(["shop.Orders", reflection.SERVICE_NAME], server)
server.add_insecure_port("127.0.0.1:50051")
signal.signal(signal.SIGTERM, lambda *_: server.stop(1))
server.start()
print("ready", flush=True)
server.wait_for_termination()
