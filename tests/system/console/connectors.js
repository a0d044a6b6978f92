// The views of connectors in a real browser, with real workers that fail, hang and die.
"use strict";

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const { after, afterEach, before, describe, it } = require("node:test");
const { HOST, client, createTopic, dev, launch, logIn, newPage, until, webService, worker } = require("./harness");

describe("connectors", () => {
  let browser, service, page, cluster;
  const scratch = fs.mkdtempSync(`${require("node:os").tmpdir()}/kauri-console-`);
  const file = (name, content) => (fs.writeFileSync(`${scratch}/${name}`, content), `${scratch}/${name}`);
  const sink = (name, more) => ({ name, config: { "connector.class": "http-sink", topics: "orders", url: `${service.url}/${name}`, ...more } });
  const workers = [];
  const stop = () => Promise.all([cluster.stop(), ...workers.splice(0).map((it) => it.stop("SIGKILL"))]);
  // Quicker than the page's own refresh.
  const reloadUntil = (text, selector) => until(async () => (await page.reload(), (await page.locator(selector, { hasText: text }).count()) > 0));
  before(async () => ([browser, service] = await Promise.all([launch(), webService()])));
  after(() => (fs.rmSync(scratch, { recursive: true }), service.close(), browser.close()));

  describe("of two workers in a group and a standalone one", () => {
    const urls = [18_083, 18_084, 18_085].map((port) => `http://${HOST}:${port}`);
    const write = (count) => cluster.api("POST", "/topics/orders/records", Array.from({ length: count }, (_, n) => ({ value: "{}", partition: n % 2 })));
    const hook = () => cluster.api("GET", "/connectors/shop/hook");
    before(async () => {
      cluster = await dev("--nodes", "1", "--connect", urls.join());
      await createTopic(cluster, "orders", 2);
      page = await newPage(browser, cluster.url);
      page.on("dialog", (dialog) => (dialog.type() === "confirm" || page.errors.push(dialog.message()), dialog.accept()));
    });
    afterEach(() => assert.deepEqual(page.errors.splice(0), []));
    after(stop);

    it("are unknown, and not absent, while Connect is down", async () => {
      await page.goto("/connectors");
      await page.shows("The connectors cannot be listed");
      await page.shows(`cannot reach the worker at ${urls[2]}`, ".note");
      assert.equal((await cluster.api("GET", "/connectors")).connectors, null);
      assert.equal((await cluster.send("GET", "/api/connectors/shop/hook")).status, 502);
    });

    it("are listed once each, worst first, with errors, warnings and lags", async () => {
      const source = { name: "hook", config: { "connector.class": "file-source", paths: file("shop.log", "a line\n"), topic: "logs" } };
      const standalone = ["standalone", file("source.json", JSON.stringify(source)), "--allow-path", scratch, "--name", "<b>web/1"];
      const modes = [...["one", "two"].map((name) => ["distributed", "--group", "shop", "--name", name]), standalone];
      workers.push(...(await Promise.all(modes.map((args, at) => worker(cluster, urls[at], args, { CONNECT_TOKEN: "hunter2" })))));
      await write(5);
      Object.assign(service.responses, { "/hook": [404, "<img src=x onerror=alert(1)> Bearer hunter2"], "/busy": [503] });
      const secret = { authorization: "Bearer ${env:CONNECT_TOKEN}", headers: "X-Key:private", worker: "two" };
      for (const it of [sink("hook", secret), sink("busy"), sink("early", { topics: "later" }), sink("idle", { worker: "absent" })]) await workers[0].create(it);
      const rows = [/hookshop.*Failed15 offsets.*404/, /busy.*Retrying15 offsets.*503/, /idle.*Unassigned15 offsets/, /early.*Warning.*later does not exist/, /hookkauri-connect@<b>web\/1file-sourceRunning1–/];
      await page.shows(new RegExp(`^${rows.map((it) => it.source).join(".*")}$`), "tbody");
      assert.equal(await page.locator("tbody tr").count(), rows.length);
      assert.equal((await cluster.send("GET", "/api/connectors/shop/absent")).status, 404);

      await page.locator("tbody tr:last-child a").click();
      await page.shows("The lag is not known", ".note");
      await page.goto("/connectors/shop/hook");
      await page.shows(/Error.*<img src=x/, ".finding");
      assert.doesNotMatch((await page.content()) + JSON.stringify(await hook()), /hunter2|private/);
    });

    it("are restarted, paused and resumed", async () => {
      delete service.responses["/hook"];
      // A failed task also recovers by itself, but not as a new task.
      const starts = () => workers[1].log().match(/a task starts.*hook\/0/g).length;
      const earlier = starts();
      await page.button("Restart").click();
      await until(() => starts() > earlier);
      await reloadUntil(/without errors.*Lag0 offsets/, "main");

      await page.button("Pause").click();
      await reloadUntil("is paused", "#verdict");
      await write(3);
      await reloadUntil("orders23", "#topics tr");
      assert.equal(service.accepted["/hook"], 5);
      assert.equal((await cluster.api("GET", `/connectors/${encodeURIComponent("kauri-connect@<b>web/1")}/hook`)).state, "Running");
      for (const [action, status] of [["restart", 409], ["stop", 400]]) {
        assert.equal((await cluster.send("POST", "/api/connectors/shop/hook", { action })).status, status);
      }
      await page.button("Resume").click();
      await page.button("Pause").waitFor();
      await until(async () => (await hook()).lag === 0);
      assert.equal(service.accepted["/hook"], 8);
    });

    it("are shown and changed through another worker while the first hangs", async () => {
      process.kill(workers[0].pid, "SIGSTOP");
      await page.goto("about:blank");
      await Promise.all([page.goto("/connectors"), cluster.api("POST", "/connectors/shop/hook", { action: "pause" })]);
      await page.shows(`${urls[0]} does not respond in time`, ".note");
      await page.shows(/hookshop.*0 offsets/, "tr");
      await workers[0].stop("SIGKILL");
      await until(async () => (await hook()).state === "Paused");
    });

    it("have no known state or lag while their workers have lost the cluster", async () => {
      await cluster.api("POST", "/nodes/1", { running: false });
      await page.reload();
      assert.equal(await page.locator("tbody tr", { hasText: "Unknown1–" }).count(), 5);
    });
  });

  describe("with security", () => {
    const [url, plain] = [`https://${HOST}:18086`, `http://${HOST}:18087`];
    let as, run, path;
    before(async () => {
      const certificate = `req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=worker -keyout tls.key -out tls.pem -addext subjectAltName=IP:${HOST} -addext basicConstraints=CA:false`;
      execFileSync("openssl", certificate.split(" "), { cwd: scratch, stdio: "pipe" });
      process.env.SSL_CERT_FILE = `${scratch}/tls.pem`;
      cluster = await dev("--secure", "--nodes", "1", "--connect", `${url},${plain}`);
      const ca = `${cluster.directory}/ca.pem`;
      as = (auth) => client(cluster.url, { ca: fs.readFileSync(ca), auth });
      run = (words) => cluster.run(words, "--cluster-key", `${cluster.directory}/cluster.key`);
      const login = { KAURI_SDK_CA: ca, KAURI_SDK_USER: "kauri-admin", KAURI_SDK_PASSWORD: cluster.password };
      const args = ["standalone", file("sink.json", JSON.stringify(sink("hook"))), "--password-file", file("password", "open sesame")];
      const tls = ["--name", "one", "--tls-certificate", `${scratch}/tls.pem`, "--tls-key", `${scratch}/tls.key`];
      workers.push(...(await Promise.all([worker(cluster, url, [...args, ...tls], login), worker(cluster, plain, args, login)])));
      await as(`kauri-admin:${cluster.password}`).api("POST", "/access/users", { name: "bob", password: "secret" });
      path = "/connectors/kauri-connect%40one/hook";
    });
    after(stop);

    it("need Describe on the cluster, and Connect's password from each session", async () => {
      for (const request of [["GET", "/api/connectors"], ["GET", `/api${path}`], ["POST", "/api/connect/session", { password: "open sesame" }]]) {
        assert.deepEqual([(await as().send(...request)).status, (await as("bob:secret").send(...request)).status], [401, 403]);
      }
      await run("acl allow bob --operation describe,alter --cluster");
      page = await newPage(browser, cluster.url);
      page.on("dialog", (dialog) => dialog.accept());
      await logIn(page, path, "bob", "secret");
      await page.shows(`${plain} needs a password, so give it TLS`, ".note");
      for (const [password, result] of [["wrong", "no worker"], ["open sesame", "accepted by 1 worker"]]) {
        await page.getByLabel("Password of Connect").fill(password);
        await page.keyboard.press("Enter");
        await page.shows(result, "output");
      }
      await page.shows("Connectors / hook", "h1");
      const other = await as(`kauri-admin:${cluster.password}`).api("GET", "/connectors");
      assert.deepEqual([other.connectors, other.needs_password], [null, true]);
    });

    it("cannot be changed from a page that was opened before the right was revoked", async () => {
      // A refresh would take the button away.
      await page.route(page.url(), (route) => (route.request().isNavigationRequest() ? route.continue() : route.abort()));
      await page.button("Pause").click();
      await reloadUntil("is paused", "#verdict");
      await run("acl remove bob --operation alter --cluster");
      await page.button("Resume").click();
      await page.shows("allows you Alter on the cluster", "output");
      await page.reload();
      await page.shows("is paused", "#verdict");
      assert.equal(await page.locator("main form").count(), 0);
      assert.deepEqual(page.errors, []);
    });

    it("take no password from the node's settings", async () => {
      const refusal = ({ message }) => /has a login/.test(message) && !/sesame/.test(message);
      await assert.rejects(dev("--nodes", "1", "--connect", "https://console:sesame@127.0.0.1:8083"), refusal);
    });
  });
});
