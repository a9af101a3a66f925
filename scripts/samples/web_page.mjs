// The script of the page in e2e/test_web_clients.py: calls shop.Stock with connect-web, and returns what it saw.

import { createFileRegistry, fromJson } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";
import { Code, createClient } from "@connectrpc/connect";
import { createConnectTransport, createGrpcWebTransport } from "@connectrpc/connect-web";

/** @type {(promise: Promise<unknown>) => Promise<string>} */
const failure = (promise) => promise.then(() => "succeeded", (error) => `${Code[error.code]}: ${error.rawMessage}`);

/** @type {(descriptors: any, protocol: string, options: any, token: string) => Promise<object>} */
globalThis.shop = async (descriptors, protocol, options, token) => {
  const service = createFileRegistry(fromJson(FileDescriptorSetSchema, descriptors)).getService("shop.Stock");
  const transport = (protocol === "connect" ? createConnectTransport : createGrpcWebTransport)(options);
  const [client, headers] = [createClient(service, transport), { authorization: `Bearer ${token}` }];
  const seen = { amounts: [] };
  const onHeader = (received) => (seen.provider = received.get("p2p-served-by"));
  seen.name = (await client.get({ name: "tea & ☕" }, { headers, onHeader, timeoutMs: 10000 })).name;
  seen.refusal = await failure(client.get({}, { headers }));
  seen.anonymous = (await failure(client.get({ name: "tea" }))).split(":")[0];
  // This stream never ends, so its messages can only arrive one by one.
  const cancel = new AbortController();
  for await (const level of client.watch({ name: "for ever", amount: 3 }, { headers, signal: cancel.signal })) {
    if (seen.amounts.push(level.amount) === 3) break;
  }
  cancel.abort();
  return seen;
};
