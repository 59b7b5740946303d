// Installs the package file outside the checkout, and follows the README there with a real controller.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { copyFileSync, mkdirSync, readdirSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { delimiter, dirname, join } from "node:path";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { fileURLToPath, pathToFileURL } from "node:url";
import { HIGH, listen, makeDirectory, makeDocument, startMember, until } from "../support.js";

const source = fileURLToPath(new URL("../..", import.meta.url));
const { version } = JSON.parse(readFileSync(join(source, "package.json")));
const readme = readFileSync(join(source, "README.md"), "utf8");
const listBlocks = (language) =>
  [...readme.matchAll(new RegExp(`^\`\`\`${language}\n(.*?)^\`\`\``, "gms"))].map((match) => match[1]);
const [client, worker, expressApp] = listBlocks("ts");
const [installation, trial] = listBlocks("sh");

function install() {
  const directory = makeDirectory();
  const archive = `slotkeeper-${version}.tgz`;
  copyFileSync(join(source, "../../target/dist", archive), join(directory, archive));
  writeFileSync(join(directory, "package.json"), "{}");
  const env = { ...process.env, npm_config_offline: "true" };
  execFileSync("sh", ["-ec", installation.split("\n")[0]], { cwd: directory, env });
  // The pinned tools stand in for the README's second command, which would download the newest ones.
  mkdirSync(join(directory, "node_modules/.bin"), { recursive: true });
  for (const name of [".bin/tsc", "@types", "express"]) {
    symlinkSync(join(source, "node_modules", name), join(directory, "node_modules", name));
  }
  return directory;
}

async function findFreePorts(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return ports.sort((a, b) => a - b);
}

test("the worker has under 40 lines", () => {
  assert.ok(worker.split("\n").filter((line) => line && !line.startsWith("import ")).length < 40);
});

test("the README's code works with the installed package", { timeout: 180_000 }, async (t) => {
  const cwd = install();
  const files = readdirSync(join(cwd, "node_modules/slotkeeper")).sort();
  assert.deepEqual(files, ["LICENSE", "README.md", "dist", "package.json"]);

  await t.test("the trial prints what its comments say", async (t) => {
    writeFileSync(join(cwd, "client.mts"), client);
    writeFileSync(join(cwd, "worker.mts"), worker);
    const [controller, first, second] = await findFreePorts(3);
    const script = trial.replace(/7373|9001|9002/g, (port) => ({ 7373: controller, 9001: first, 9002: second })[port]);
    const env = {
      PATH: dirname(process.env.SLOTKEEPER_BINARY) + delimiter + process.env.PATH,
      HOME: cwd,
      SLOTKEEPER_ENDPOINT: `http://127.0.0.1:${controller}`,
    };
    const commands = script.replace("--driver none", `$& --listen 127.0.0.1:${controller}`);
    // The last worker would wait 20 s for a successor after a SIGTERM.
    const shell = spawn("bash", ["-ec", `trap 'kill -9 $(jobs -p)' EXIT\n${commands}`], { cwd, env });
    t.after(() => shell.kill());
    const output = { stdout: "", stderr: "" };
    for (const name of ["stdout", "stderr"]) shell[name].on("data", (chunk) => (output[name] += chunk));
    const [status] = await once(shell, "close");
    assert.equal(status, 0, output.stdout + output.stderr);
    assert.deepEqual(output.stdout.split("\n").slice(-5), ["1", "2", `likes belongs to 127.0.0.1:${second}`, "3", ""]);
    assert.doesNotMatch(output.stderr, /^slotkeeper: /m);
  });

  /** Counts once, sends the signal twice as `npm start` does, and takes the slots away. */
  const stopWorker = async (t, signal, beforeStop = () => {}) => {
    rmSync(join(cwd, "counts.jsonl"), { force: true });
    const [port] = await findFreePorts(1);
    const member = await startMember(t, makeDocument(1, [[0, 16383, port, 1]]));
    const child = spawn(process.execPath, ["worker.mjs", member.url, `127.0.0.1:${port}`], { cwd });
    t.after(() => child.kill("SIGKILL"));
    const [closed, stderr] = [once(child, "close"), text(child.stderr)];
    const get = (path) =>
      fetch(`http://127.0.0.1:${port}${path}`).then(
        (response) => response.text(),
        () => "",
      );
    await until(async () => (await get("/counters/a%20b?query")) === "1\n");
    beforeStop();
    child.kill(signal);
    await until(async () => child.signalCode || (await get("/")).includes('"stopping":true'));
    child.kill(signal);
    member.document = makeDocument(2, [[0, 16383, 1, 2]]);
    return { status: (await closed)[0], stderr: await stderr };
  };

  await t.test("Ctrl-C saves the state", async (t) => {
    assert.deepEqual(await stopWorker(t, "SIGINT"), { status: 0, stderr: "" });
    assert.match(readFileSync(join(cwd, "counts.jsonl"), "utf8"), /\["a b",1\]/);
  });

  await t.test("a stop that loses state says so, and exits with 1", async (t) => {
    const { status, stderr } = await stopWorker(t, "SIGTERM", () => {
      rmSync(join(cwd, "counts.jsonl"));
      mkdirSync(join(cwd, "counts.jsonl"));
    });
    assert.equal(status, 1);
    assert.match(stderr, /has stopped without saving 16384 slots: .*EISDIR.*\n$/);
  });

  await t.test("the Express application serves a request", async (t) => {
    writeFileSync(join(cwd, "app.mts"), expressApp);
    execFileSync("node_modules/.bin/tsc", "--strict --module nodenext --types node app.mts".split(" "), {
      cwd,
      stdio: "inherit",
    });
    const load = (path) => import(pathToFileURL(join(cwd, path)));
    const [{ createApp }, sdk] = await Promise.all([load("app.mjs"), load("node_modules/slotkeeper/dist/index.js")]);
    let app;
    const port = await listen(t, (request, response) => app(request, response));
    const member = await startMember(t, makeDocument(1, [[0, 16383, port, 1]]));
    const cache = new sdk.TopologyCache({ endpoints: member.url });
    t.after(() => cache.close());
    app = createApp(new sdk.Worker(cache, { address: `127.0.0.1:${port}` }));
    const response = await fetch(`http://127.0.0.1:${port}/users/${HIGH.key}`, { method: "POST", body: "[1]" });
    assert.deepEqual(await response.json(), { slot: HIGH.slot, body: [1] });
  });
});
