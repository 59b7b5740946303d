// Runs commands on ioredis or node-redis with its default options. src/client.rs describes the protocol.
const fs = require("node:fs");
const net = require("node:net");
const readline = require("node:readline");

const library = process.argv[2];
const options = JSON.parse(process.argv[3], (_, value) => value ?? undefined);
const { host, port, username, password } = options;
const readFiles = (paths) => Object.fromEntries(Object.entries(paths).map(([k, path]) => [k, fs.readFileSync(path)]));
const tls = options.tls && readFiles(options.tls);
const logError = (error) => console.error(new Date().toISOString(), String(error));

const REFUSAL = /^-(MOVED|ASK|TRYAGAIN|CLUSTERDOWN|NOREPLICAS|OOM|LOADING) /m;
let key;
// The socket of each attempt at the present command that no server has refused.
let attempts = [];

const { emit, write } = net.Socket.prototype;
net.Socket.prototype.write = function (data, ...args) {
  if (key && data.includes(key)) attempts.push(this);
  return write.call(this, data, ...args);
};
net.Socket.prototype.emit = function (event, ...args) {
  if (event === "data" && attempts.includes(this) && REFUSAL.test(args[0])) attempts.splice(attempts.indexOf(this), 1);
  return emit.call(this, event, ...args);
};

const connectors = {
  async ioredis(routing) {
    const { Cluster } = require("ioredis");
    const client = new Cluster([{ host, port }], { ...routing, redisOptions: { username, password, tls } });
    client.on("error", logError);
    return (name, args) => client[name.toLowerCase()](...args);
  },

  "ioredis-on-replicas": () => connectors.ioredis({ scaleReads: "slave" }),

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
    key = args[0];
    attempts = [];
    try {
      result.reply = await call(name, args);
    } catch (error) {
      result.error = `${error.constructor.name}: ${error.message}`;
    }
    console.log(JSON.stringify({ ...result, attempts: attempts.length }));
  }
  process.exit();
}

main();
