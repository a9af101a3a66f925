// shop.Stock in a stock grpc-js server, with the features that its arguments name.
// Usage: node stock_server.cjs PORT [reflection] [gzip]. SIGUSR1 makes it report NOT_SERVING.

const path = require("node:path");
const grpc = require("@grpc/grpc-js");
const { loadSync } = require("@grpc/proto-loader");
const { ReflectionService } = require("@grpc/reflection");
const { HealthImplementation } = require("grpc-health-check");

const [port, ...features] = process.argv.slice(2);
const definition = loadSync(path.join(__dirname, "../lib/stock.proto"), { defaults: true });
const gzip = { "grpc.default_compression_algorithm": grpc.compressionAlgorithms.gzip };
const server = new grpc.Server(features.includes("gzip") ? gzip : {});
server.addService(grpc.loadPackageDefinition(definition).shop.Stock.service, {
  Get({ request, metadata }, respond) {
    if (!request.name) return respond({ code: grpc.status.INVALID_ARGUMENT, details: "which item?" });
    respond(null, { name: request.name, caller: metadata.get("authorization")[0] });
  },
  Watch(call) {
    for (let amount = 0; amount < call.request.amount; amount++) call.write({ amount });
    call.end();
  },
  Count(call, respond) {
    let amount = 0;
    call.on("data", (item) => (amount += item.amount)).on("end", () => respond(null, { amount }));
  },
  Trade(call) {
    call.on("data", (item) => call.write({ amount: item.amount + 1 })).on("end", () => call.end());
  },
});
const health = new HealthImplementation({ "": "SERVING" });
health.addToServer(server);
if (features.includes("reflection")) new ReflectionService(definition).addToServer(server);
process.on("SIGUSR1", () => health.setStatus("", "NOT_SERVING"));
server.bindAsync(`127.0.0.1:${port}`, grpc.ServerCredentials.createInsecure(), (error) => {
  if (error) throw error;
  console.log("ready");
});
