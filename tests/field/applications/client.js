// Runs commands on ioredis or node-redis with its default options. src/applications.rs describes the protocol.
const fs = require("node:fs");
const net = require("node:net");
const readline = require("node:readline");

const library = process.argv[2];
const options = JSON.parse(process.argv[3], (_, value) => value ?? undefined);
const { host, port, username, password } = options;
const readFiles = (paths) => Object.fromEntries(Object.entries(paths).map(([k, path]) => [k, fs.readFileSync(path)]));
const tls = options.tls && readFiles(options.tls);
const logError = (error) => console.error(new Date().toISOString(), String(error));

let closed = 0;
const emit = net.Socket.prototype.emit;
net.Socket.prototype.emit = function (event, ...args) {
  if (event === "close") closed += 1;
  return emit.call(this, event, ...args);
};

const connectors = {
  async ioredis() {
    const { Cluster } = require("ioredis");
    const client = new Cluster([{ host, port }], { redisOptions: { username, password, tls } });
    client.on("error", logError);
    return (name, args) => client[name.toLowerCase()](...args);
  },

  async "node-redis"() {
    const client = require("redis").createCluster({
      rootNodes: [{ socket: { host, port } }],
      defaults: { username, password, socket: tls && { tls: true, ...tls } },
    });
    client.on("error", logError);
    await client.connect();
    return (name, args) => client.sendCommand(args[0], false, [name, ...args]);
  },
};

async function main() {
  const call = await connectors[library]();
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [name, ...args] = line.split(" ");
    const result = {};
    closed = 0;
    try {
      result.reply = await call(name, args);
    } catch (error) {
      result.error = `${error.constructor.name}: ${error.message}`;
    }
    console.log(JSON.stringify({ ...result, closed }));
  }
  process.exit();
}

main();
