// What the console's tests and scripts share: clusters, a browser, HTTP and Kafka clients. `kauri` must be on the PATH.
"use strict";

const assert = require("node:assert/strict");
const { execFile, spawn } = require("node:child_process");
const { once } = require("node:events");
const http = require("node:http");
const readline = require("node:readline");
const { setTimeout: pause } = require("node:timers/promises");
const { promisify } = require("node:util");
const { Kafka, Partitioners, logLevel } = require("kafkajs");
const { chromium } = require("playwright-core");

const TIMEOUT_MS = 60_000;
// A loopback address of this process's own, on which fixed ports are free.
const HOST = `127.${(process.pid % 200) + 20}.${(process.pid >> 8) & 255}.1`;

// Polls until `check` neither throws nor returns false.
async function until(check, timeout = TIMEOUT_MS) {
  for (const deadline = Date.now() + timeout; ; await pause(100)) {
    try {
      const result = await check();
      assert.notEqual(result, false, `never true: ${check}`);
      return result;
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

// Starts a program, and returns once a line of its output matches `ready`.
async function start(args, ready, program = "kauri", env = {}) {
  const child = spawn(program, args, { env: { ...process.env, ...env }, stdio: ["ignore", "pipe", "pipe"] });
  const ended = once(child, "close");
  const kill = () => child.kill("SIGKILL");
  process.once("exit", kill);
  ended.then(() => process.off("exit", kill));
  let output = "";
  await new Promise((resolve, reject) => {
    ended.then(([code]) => reject(Object.assign(new Error(output), { code })));
    for (const input of [child.stdout, child.stderr]) {
      readline.createInterface({ input }).on("line", (line) => {
        output += `${line}\n`;
        if (ready.test(line)) resolve();
      });
    }
  });
  const stop = async (signal = "SIGINT") => (child.kill(signal), (await ended)[0]);
  return { pid: child.pid, output, log: () => output, stop };
}

async function dev(...args) {
  const running = await start(["dev", "--ephemeral", "--port", "0", ...args], /^Ctrl-C/);
  const field = (name) => running.output.match(new RegExp(`^  ${name} +(\\S+)`, "m"))[1];
  const [url, brokers] = [field("console"), field("bootstrap servers").split(",")];
  const kafka = (clientId) => new Kafka({ clientId, brokers, logLevel: logLevel.NOTHING, retry: { retries: 20 } });
  const run = (words, ...more) => promisify(execFile)("kauri", [...words.split(" "), "--bootstrap", brokers.join(), ...more]);
  const password = running.output.match(/sasl\.password=(\S+)/)?.[1];
  return { ...running, url, brokers, password, directory: field("data"), registry: field("schema registry"), kafka, run, ...client(url) };
}

// A worker of Connect.
async function worker(cluster, url, args, env) {
  const variables = { KAURI_SDK_BOOTSTRAP: cluster.brokers.join(), ...env };
  const running = await start([...args, "--listen", new URL(url).host], /the worker has started/, "kauri-connect", variables);
  async function create(connector) {
    const { status, text } = await client(url).send("POST", "/connectors", connector);
    assert.equal(status, 201, text);
  }
  return { ...running, create };
}

// The receiver of HTTP sinks. It counts the records of each path, unless `responses` has a status and a body for it.
async function webService() {
  const [responses, accepted] = [{}, {}];
  const server = http.createServer(({ method, url }, response) => {
    const [status, body] = (method === "POST" && responses[url]) || [200];
    if (method === "POST" && status === 200) accepted[url] = (accepted[url] ?? 0) + 1;
    response.writeHead(status).end(body);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  return { url: `http://127.0.0.1:${server.address().port}`, responses, accepted, close: () => server.close().closeAllConnections() };
}

// `send` returns any response. `api` returns the JSON of a successful one. Node's fetch cannot set Host.
function client(url, options = {}) {
  async function send(method, path, body, headers = {}) {
    const text = body === undefined || typeof body === "string" ? body : JSON.stringify(body);
    const type = text && { "content-type": "application/json", "content-length": Buffer.byteLength(text) };
    const request = require(`node:${url.split(":")[0]}`).request(url + path, { ...options, method, headers: { ...type, ...headers }, agent: false });
    const [response] = await once(request.end(text), "response");
    // The server may close the connection before it has read a body that it refuses.
    request.on("error", () => {});
    const content = Buffer.concat(await response.toArray()).toString();
    return { status: response.statusCode, headers: response.headers, text: content };
  }
  async function api(method, path, body) {
    const { status, text } = await send(method, `/api${path}`, body);
    assert(status < 300, `${method} ${path}: ${status} ${text}`);
    return JSON.parse(text);
  }
  return { send, api };
}

// Creates a topic, and waits until every node has its replicas and every partition a leader.
async function createTopic({ api }, name, partitions) {
  await api("POST", "/topics", { name, partitions });
  await until(async () => {
    const { doctor } = await api("GET", `/topics/${name}`);
    assert.deepEqual(doctor.findings, []);
  });
}

function launch() {
  const args = ["--host-resolver-rules=MAP *.example 127.0.0.1", "--disable-gpu"];
  return chromium.launch({ executablePath: "/usr/bin/chromium", args });
}

// A page that records script errors and violations of the content security policy in `page.errors`.
async function newPage(browser, baseURL, options) {
  const page = await browser.newPage({ baseURL, ignoreHTTPSErrors: true, ...options });
  page.setDefaultTimeout(TIMEOUT_MS);
  page.errors = [];
  page.on("pageerror", (error) => page.errors.push(error.message));
  page.on("console", (message) => /Content.Security.Policy/.test(message.text()) && page.errors.push(message.text()));
  page.shows = (text, selector = "main") => page.locator(selector, { hasText: text }).first().waitFor();
  page.button = (name) => page.getByRole("button", { name, exact: true });
  page.link = (name) => page.getByRole("link", { name, exact: true }).first();
  return page;
}

async function logIn(page, path, user, password) {
  await page.goto(path);
  await page.getByLabel("User").fill(user);
  await page.getByLabel("Password").fill(password);
  await page.keyboard.press("Enter");
  await page.shows("You are logged in", "#toast");
}

// A member of a group, which calls `work` for each record. Its offsets are committed as it goes.
async function consume(cluster, groupId, clientId, topic, work = async () => {}) {
  const consumer = cluster.kafka(clientId).consumer({ groupId, heartbeatInterval: 500, maxWaitTimeInMs: 500 });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({ autoCommitInterval: 200, eachMessage: (message) => work(message, consumer) });
  return consumer;
}

async function producer(cluster, options) {
  const producer = cluster.kafka("shop").producer({ createPartitioner: Partitioners.DefaultPartitioner, ...options });
  await producer.connect();
  return producer;
}

// Commits offsets from outside of the group, by partition.
async function commit(cluster, group, topic, offsets) {
  for (const [partition, offset] of offsets.entries()) {
    await cluster.run(`group reset-offsets --topic ${topic} --partition ${partition} --to-offset ${offset} --yes`, group);
  }
}

// Creates groups that have an offset in the topic. The public API of kafkajs would join each group first.
async function commitMany(cluster, count, topic) {
  const kafka = cluster.kafka("test");
  const brokers = kafka[Object.getOwnPropertySymbols(kafka).find((it) => it.description.endsWith("createCluster"))]({ metadataMaxAge: TIMEOUT_MS, maxInFlightRequests: 50 });
  await brokers.connect();
  const offsets = { groupGenerationId: -1, memberId: "", topics: [{ topic, partitions: [{ partition: 0, offset: "0" }] }] };
  const create = async (groupId) => (await brokers.findGroupCoordinator({ groupId })).offsetCommit({ groupId, ...offsets });
  await Promise.all(Array.from({ length: count }, (_, n) => create(`group-${n}`)));
  await brokers.disconnect();
}

module.exports = { HOST, client, commit, commitMany, consume, createTopic, dev, launch, logIn, newPage, pause, producer, start, until, webService, worker };
