"""A gRPC process that provides the given services, each with the methods Get, List and Put, which take and return an Item. A Put
without a name fails. Needs grpcio and grpcio-reflection.

Usage: any_service.py PORT PACKAGE.SERVICE..."""

import random
import sys
import time
from concurrent import futures

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from grpc_reflection.v1alpha import reflection

METHODS = ["Get", "List", "Put"]

port, *names = sys.argv[1:]
pool = descriptor_pool.DescriptorPool()
package = names[0].rsplit(".", 1)[0]
file = descriptor_pb2.FileDescriptorProto(name=f"{package}.proto", package=package, syntax="proto3")
item = file.message_type.add(name="Item")
item.field.add(name="name", number=1, type="TYPE_STRING", label="LABEL_OPTIONAL")
for name in names:
    service = file.service.add(name=name.rsplit(".", 1)[1])
    for method in METHODS:
        service.method.add(name=method, input_type=f".{package}.Item", output_type=f".{package}.Item")
pool.Add(file)
Item = message_factory.GetMessageClass(pool.FindMessageTypeByName(f"{package}.Item"))


def answer(method):
    def call(request, context):
        # Simulates a lookup.
        time.sleep(random.expovariate(2000))
        if method == "Put" and not request.name:
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, "which item?")
        return request

    return grpc.unary_unary_rpc_method_handler(call, Item.FromString, Item.SerializeToString)


server = grpc.server(futures.ThreadPoolExecutor(max_workers=16))
for name in names:
    handlers = {method: answer(method) for method in METHODS}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(name, handlers)])
reflection.enable_server_reflection([*names, reflection.SERVICE_NAME], server, pool)
assert server.add_insecure_port(f"127.0.0.1:{port}") == int(port)
server.start()
print("ready", flush=True)
server.wait_for_termination()
