// The JSON API as scripts use it, and the defences of the console: against other sites, and with security on.
"use strict";

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const crypto = require("node:crypto");
const { once } = require("node:events");
const fs = require("node:fs");
const http = require("node:http");
const net = require("node:net");
const os = require("node:os");
const { after, afterEach, before, describe, it } = require("node:test");
const { HOST, client, commit, commitMany, consume, createTopic, dev, launch, logIn, newPage, start, until } = require("./harness");

async function listening(server) {
  await once(server.listen(0, "127.0.0.1"), "listening");
  return server.address().port;
}

describe("the console", () => {
  let browser;
  const scratch = fs.mkdtempSync(`${os.tmpdir()}/kauri-console-`);
  const file = (name, content) => (fs.writeFileSync(`${scratch}/${name}`, content, { mode: 0o600 }), `${scratch}/${name}`);
  before(async () => (browser = await launch()));
  after(() => (fs.rmSync(scratch, { recursive: true }), browser.close()));

  describe("without security", () => {
    let cluster;
    const status = async (...request) => (await cluster.send(...request)).status;
    before(async () => {
      cluster = await dev("--nodes", "1");
      await createTopic(cluster, "orders", 4);
    });
    after(() => cluster.stop());

    it("returns every record once and in order, page by page in both directions", async () => {
      // Timestamps jump back and forth, and the partitions have different lengths.
      const record = (n) => ({ value: `${n}${n % 7 ? "" : " lucky"}`, partition: (n * n) % 3, timestamp: Date.now() - ((n * 7919) % 1000) });
      const records = Array.from({ length: 200 }, (_, n) => record(n));
      const written = (await cluster.api("POST", "/topics/orders/records", records)).records;
      const byPartition = (all) => all.sort((a, b) => a.partition - b.partition).map((it) => [it.partition, it.offset, it.text ?? it.value.text]);
      for (const filter of ["", "lucky"]) {
        const expected = byPartition(written.map((it, n) => ({ ...it, text: records[n].value })).filter((it) => it.text.includes(filter)));
        for (const [from, cursor, more, add] of [["earliest", "after", "has_newer", "push"], ["newest", "before", "has_older", "unshift"]]) {
          const seen = [];
          for (let page = { [more]: true, [cursor]: "" }; page[more]; seen[add](...page.records)) {
            page = await cluster.api("GET", `/topics/orders/records?limit=17&filter=${filter}&from=${from}&${cursor}=${page[cursor]}`);
          }
          assert.deepEqual(byPartition(seen), expected);
        }
      }
    });

    it("follows by a cursor, keeps bytes and nulls, and bounds a page", async () => {
      const { after } = await cluster.api("GET", "/topics/orders/records?limit=1");
      await cluster.api("POST", "/topics/orders/records", { key: { base64: "AP8=" }, value: null, headers: [{ key: "h", value: "" }] });
      const [{ key, value, headers }, ...others] = (await cluster.api("GET", `/topics/orders/records?after=${after}`)).records;
      assert.deepEqual([key.base64, value, headers[0].value.text, others], ["AP8=", null, "", []]);
      for (let n = 0; n < 6; n++) await cluster.api("POST", "/topics/orders/records", { value: "x".repeat(1e6), partition: 3 });
      const page = await cluster.api("GET", "/topics/orders/records?partition=3&offset=0");
      assert(page.has_newer && page.records.filter((it) => it.value?.text.length === 1e6).length === 4);
    });

    it("answers bad requests with a sentence, and changes nothing without confirmation", async () => {
      for (const [expected, method, path, body] of [
        [400, "DELETE", "/topics/orders", {}],
        [400, "POST", "/topics/orders/partitions", { partitions: 9 }],
        [400, "POST", "/groups/g/reset?to=latest", { confirm: "other" }],
        [400, "POST", "/groups/g/reset?to=latest&topik=orders", { confirm: "g" }],
        [400, "POST", "/topics", "{"],
        [400, "POST", "/topics", { name: "a b" }],
        [409, "POST", "/topics", { name: "orders" }],
        [422, "POST", "/topics", { name: "a", partition: 1 }],
        [400, "POST", "/topics/orders/records", { value: 1 }],
        [400, "POST", "/topics/orders/records", { partition: 4 }],
        [413, "POST", "/topics/orders/records", { value: "x".repeat(2 << 20) }],
        [404, "POST", "/topics/absent/records", {}],
        [404, "GET", "/topics/absent/records"],
        [404, "GET", "/topics/orders/records?partition=-1"],
        [400, "GET", "/topics/orders/records?after=x"],
        [400, "GET", "/topics?page=-1"],
        [404, "GET", "/groups/absent"],
        [400, "DELETE", "/groups/absent", {}],
        [404, "DELETE", "/groups/absent", { confirm: "absent" }],
        [404, "GET", "/topics/absent/consumers"],
        [400, "POST", "/access/users", { name: "bob", password: "secret" }],
        [404, "POST", "/nodes/9", { running: false }],
        [405, "PUT", "/cluster"],
      ]) {
        const response = await cluster.send(method, `/api${path}`, body);
        assert.equal(response.status, expected, `${method} ${path}: ${response.text}`);
        assert(JSON.parse(response.text).error);
      }
      for (const query of ["page=18446744073709551615", "per_page=0", "offset=9223372036854775807", "offset=-9223372036854775808&limit=0"]) {
        for (const path of ["/topics/orders", "/topics/orders/records", "/raft"]) assert.equal(await status("GET", `${path}?${query}`), 200);
      }
      assert.deepEqual((await cluster.api("GET", "/topics")).topics.items.map((it) => [it.name, it.partitions]), [["orders", 4]]);
    });

    it("reads a topic that was created again from its start, and says so", async () => {
      const fill = async () => (await createTopic(cluster, "again", 1), cluster.api("POST", "/topics/again/records", [{}, {}]));
      await fill();
      const { after } = await cluster.api("GET", "/topics/again/records");
      await cluster.api("DELETE", "/topics/again", { confirm: "again" });
      await fill();
      const page = await cluster.api("GET", `/topics/again/records?after=${after}`);
      assert.deepEqual(page.records.map((it) => it.offset), [0, 1]);
      assert.match(page.missing[0], /deleted topic/);
    });

    it("measures the lag of many partitions as that of a few", async () => {
      await createTopic(cluster, "wide", 201);
      await cluster.api("POST", "/topics/wide/records", [7, 200, 200].map((partition) => ({ partition })));
      await commit(cluster, "all", "wide", [0]);
      for (const [query, lag, behind] of [["&partition=7", 1, 7], ["", 3, 200]]) {
        await cluster.api("POST", `/groups/all/reset?topic=wide&to=earliest${query}`, { confirm: "all" });
        const group = await cluster.api("GET", "/groups/all");
        assert.deepEqual([group.lag, group.unmeasured, group.furthest_behind.partition], [lag, 0, behind]);
      }
    });

    it("shows, resets and deletes a share group", async () => {
      await createTopic(cluster, "jobs", 1);
      await cluster.api("POST", "/topics/jobs/records", [{}, {}, {}]);
      await cluster.run("group reset-offsets workers --share --topic jobs --to-offset 2 --yes");
      const progress = async () => (await cluster.api("GET", "/groups/workers")).partitions.items.map((it) => [it.committed_offset, it.lag]);
      assert.deepEqual(await progress(), [[2, 1]]);
      await cluster.api("POST", "/groups/workers/reset?to=earliest", { confirm: "workers" });
      assert.deepEqual(await progress(), [[0, 3]]);
      const { groups } = await cluster.api("GET", "/groups?filter=workers");
      assert.deepEqual(groups.items.map((it) => [it.type, it.lag]), [["share", 3]]);
      assert.match((await cluster.send("GET", "/groups/workers")).text, /Start offset/);
      const consumers = async () => (await cluster.api("GET", "/topics/jobs/consumers")).groups.items.map((it) => [it.group, it.lag]);
      assert.deepEqual(await consumers(), [["workers", 3]]);
      await cluster.api("DELETE", "/groups/workers", { confirm: "workers" });
      assert.deepEqual(await consumers(), []);
    });

    it("finds the consumers of a topic among more groups than a list holds, and has no lag before a commit", async (test) => {
      await createTopic(cluster, "quiet", 1);
      const [member] = await Promise.all([consume(cluster, "new", "reader", "quiet"), commitMany(cluster, 600, "jobs"), commit(cluster, "zebra", "quiet", [0])]);
      test.after(() => member.disconnect());
      const { groups, missing } = await cluster.api("GET", "/topics/quiet/consumers");
      assert.deepEqual([groups.items.map((it) => [it.group, it.lag]), missing], [[["zebra", 0], ["new", null]], []]);
      const full = await cluster.api("GET", "/topics/jobs/consumers");
      assert(full.groups.total <= 500);
      assert.match(full.missing[0], new RegExp(`^${601 - full.groups.total} of 603 groups could not be examined`));
    });

    it("lets another site change and read nothing", async (test) => {
      const site = http.createServer((_, response) => response.setHeader("content-type", "text/html").end(`<a href="${cluster.url}/topics">link</a>`));
      const port = await listening(site);
      test.after(() => site.close().closeAllConnections());
      const page = await newPage(browser, `http://127.0.0.1:${port}`);
      await page.goto("/");
      const read = await page.evaluate(async (url) => {
        const [body, json] = ['{"name": "planted"}', { "content-type": "application/json" }];
        const attempts = [{}, { method: "POST", body, headers: json }, { method: "POST", body, mode: "no-cors" }];
        return Promise.all(attempts.map((it) => fetch(`${url}/api/topics`, it).then((response) => response.text(), () => "")));
      }, cluster.url);
      assert.deepEqual(read, ["", "", ""]);
      await page.link("link").click();
      await page.shows("orders");
      assert.doesNotMatch(await page.content(), /planted/);

      // The server refuses by itself, and does not rely on the browser.
      for (const headers of [{ origin: `http://127.0.0.1:${port}` }, { "sec-fetch-site": "cross-site" }]) {
        assert.equal(await status("POST", "/api/topics", { name: "planted" }, headers), 403);
        assert.equal(await status("GET", "/api/topics", undefined, headers), 403);
      }
      assert.equal(await status("POST", "/api/topics", { name: "planted" }, { "content-type": "text/plain" }), 415);
      assert.match((await cluster.send("GET", "/")).headers["content-security-policy"], /script-src 'self';.*frame-ancestors 'none'/);

      // After DNS rebinding, the attacker's name leads to the console, which is then its own origin.
      const rebound = await page.goto(`${cluster.url.replace("127.0.0.1", "attacker.example")}/api/topics`);
      assert.equal(rebound.status(), 403);
      assert.doesNotMatch(await rebound.text(), /orders/);
    });

    it("keeps only a few responses in memory for slow readers", async () => {
      // Each response is 6 MB, more than the sockets' buffers take.
      await cluster.api("POST", "/topics/orders/records", { value: '"'.repeat(1e6), partition: 2 });
      const requestRecords = () => http.get(`${cluster.url}/topics/orders/records?partition=2&limit=1&max_bytes=1000000`, { agent: false });
      const readers = await Promise.all(Array.from({ length: 2 }, async () => (await once(requestRecords(), "response"))[0]));
      let isReleased = false;
      const next = status("GET", "/api/access").then(() => isReleased);
      // Small views go on. Meanwhile the other request would have been served.
      for (let n = 0; n < 20; n++) assert.equal(await status("GET", "/api/topics/orders/settings"), 200);
      isReleased = true;
      readers.forEach((reader) => reader.destroy());
      assert(await next, "a third large request was served");
    });

    it("closes the oldest of too many idle connections", async () => {
      const sockets = [];
      for (let n = 0; n < 200; n++) {
        sockets.push(net.connect(new URL(cluster.url).port, "127.0.0.1").on("error", () => {}).resume());
        await once(sockets[n], "connect");
      }
      assert.equal(await status("GET", "/api/topics"), 200);
      await until(() => sockets[0].destroyed, 10_000);
      sockets.forEach((socket) => socket.destroy());
    });
  });

  describe("with security", () => {
    let cluster, ca, admin, run;
    const as = (auth) => client(cluster.url, { ca, auth });
    const rule = (more) => ({ principal: "User:erin", permission: "Allow", operation: "Read", resource: "Topic", pattern: "Literal", name: "orders", host: "*", ...more });
    const privileged = [
      ["DELETE", "/groups/bob", { confirm: "bob" }],
      ["POST", "/access/users", { name: "x", password: "x" }],
      ["PATCH", "/access/users", { name: "carol", password: "x" }],
      ["DELETE", "/access/users", { name: "carol", confirm: "carol" }],
      ["POST", "/access/acls", { acl: rule(), force: true }],
      ["DELETE", "/access/acls", { acl: rule(), confirm: "User:erin", force: true }],
      ["POST", "/connectors/g/c", { action: "pause" }],
      ["POST", "/nodes/1", { running: false }],
    ];
    const addUser = (name) => run(`user add ${name} --new-password-file ${file(name, `${name}'s password`)}`);
    before(async () => {
      cluster = await dev("--secure", "--nodes", "1");
      ca = fs.readFileSync(`${cluster.directory}/ca.pem`);
      run = (words) => cluster.run(words, "--cluster-key", `${cluster.directory}/cluster.key`);
      admin = as(`kauri-admin:${cluster.password}`);
      for (const topic of ["orders", "salaries", "listed"]) {
        await createTopic(admin, topic, 1);
        await admin.api("POST", `/topics/${topic}/records`, { value: `content of ${topic}` });
      }
      await addUser("bob");
      await run("acl allow bob --consume orders --group bob");
      await run("acl allow bob --produce listed");
    });
    after(() => cluster.stop());

    it("needs TLS and a login for everything", async () => {
      assert.match((await client(cluster.url.replace("https", "http")).send("GET", "/")).text, /needs TLS/);
      const views = ["/topics", "/topics/orders", "/topics/orders/records", "/topics/orders/settings", "/topics/orders/consumers", "/groups", "/groups/g", "/groups/g/reset", "/transactions", "/raft", "/access"];
      for (const path of ["/", "/api/cluster", ...views, ...views.map((view) => `/api${view}`)]) {
        const { status, text } = await as().send("GET", path);
        assert(status === 401 && !/content of|salaries|Kill/.test(text), `${path}: ${status}`);
      }
      for (const [method, path, body] of [
        ["POST", "/topics", { name: "x" }],
        ["POST", "/topics/orders/records", {}],
        ["POST", "/topics/orders/partitions", { partitions: 2, confirm: "orders" }],
        ["PATCH", "/topics/orders/settings", {}],
        ["DELETE", "/topics/orders", { confirm: "orders" }],
        ["POST", "/groups/g/reset?to=latest", { confirm: "g" }],
        ...privileged,
      ]) {
        assert.equal((await as().send(method, `/api${path}`, body)).status, 401, path);
      }
      for (const auth of ["bob:wrong", "nobody:wrong", "kauri-admin:"]) assert.equal((await as(auth).send("GET", "/api/topics")).status, 401);
      const cookie = `__Host-kauri-${new URL(cluster.url).port}=`;
      for (const headers of [{ authorization: "Bearer x" }, { authorization: "x" }, { cookie }]) {
        assert.equal((await as().send("GET", "/api/topics", undefined, headers)).status, 401);
      }
    });

    it("applies the user's ACLs, also to what an administrator has just seen", async () => {
      const bob = as("bob:bob's password");
      assert.equal((await admin.api("GET", "/raft")).partitions.total, 3);
      assert.deepEqual((await bob.api("GET", "/topics")).topics.items.map((it) => it.name), ["listed", "orders"]);
      assert.equal((await bob.api("GET", "/topics/orders/records")).records[0].value.text, "content of orders");
      await bob.api("POST", "/topics/listed/records", { value: "from bob" });
      assert.match((await bob.send("GET", "/topics/orders/consumers")).text, /your ACLs.*The consumers are not known/);
      const overview = await bob.api("GET", "/cluster");
      assert.deepEqual([overview.doctor, overview.nodes[0].traffic, overview.missing.length], [null, [], 1]);
      for (const [method, path, body] of [
        ["GET", "/topics/salaries"],
        ["GET", "/topics/absent"],
        ["GET", "/topics/salaries/records"],
        ["GET", "/topics/listed/records"],
        ["GET", "/topics/salaries/consumers"],
        ["GET", "/groups/other"],
        ["GET", "/raft"],
        ["GET", "/access"],
        ["POST", "/topics", { name: "x" }],
        ["POST", "/topics/orders/records", { value: "x" }],
        ["PATCH", "/topics/orders/settings", { "retention.ms": "1" }],
        ["DELETE", "/topics/orders", { confirm: "orders" }],
        ...privileged,
      ]) {
        const { status, text } = await bob.send(method, `/api${path}`, body);
        assert.equal(status, 403, `${method} ${path}: ${text}`);
      }
      await run("user remove bob");
      await until(async () => (await bob.send("GET", "/api/topics")).status === 401);
    });

    it("ends sessions when their password changes", async () => {
      await addUser("dave");
      await run("acl allow dave --produce orders");
      const logIn = (password, headers) => as().send("POST", "/api/session", { user: "dave", password }, headers);
      const cookie = { cookie: (await logIn("dave's password")).headers["set-cookie"][0].split(";")[0] };
      const write = async () => (await as().send("POST", "/api/topics/orders/records", {}, cookie)).status;
      const read = async () => (await as("dave:dave's password").send("GET", "/api/topics")).status;
      assert.deepEqual([await write(), await read()], [200, 200]);
      await run(`user password dave --new-password-file ${file("new", "another password")}`);
      assert.equal((await logIn("another password", cookie)).status, 200);
      assert.equal(await write(), 401);
      await until(async () => (await read()) === 401, 15_000);
    });

    it("logs in and out in a browser, and shows users and ACLs", async () => {
      await addUser("carol");
      await run("acl allow carol --produce orders");
      const page = await newPage(browser, cluster.url);
      await page.goto("/access");
      await page.getByLabel("User").fill("kauri-admin");
      await page.getByLabel("Password").fill("wrong");
      await page.keyboard.press("Enter");
      await page.shows("is wrong", "output");
      await page.getByLabel("Password").fill(cluster.password);
      await page.keyboard.press("Enter");
      await page.shows(/carolSCRAM/, "tr");
      await page.shows(/User:carolAllowWriteTopicorders/, "tr");
      const [{ name, value, httpOnly, secure, sameSite }] = await page.context().cookies();
      assert.deepEqual([httpOnly, secure, sameSite], [true, true, "Lax"]);
      const withCookie = async () => (await as().send("GET", "/api/topics", undefined, { cookie: `${name}=${value}` })).status;
      assert.equal(await withCookie(), 200);
      await page.button("Log out kauri-admin").click();
      await page.button("Log in").waitFor();
      assert.equal(await withCookie(), 401);
      assert.deepEqual(page.errors, []);
    });

    it("adds a user and an ACL, sets a password and removes the user, in a browser", async () => {
      const [page, name] = [await newPage(browser, cluster.url), `../"><img src=x> ü`];
      page.on("dialog", (dialog) => dialog.accept());
      await logIn(page, "/access", "kauri-admin", cluster.password);
      async function submit(id, fields, result) {
        await page.reload();
        await page.locator(`${id} summary`).click();
        for (const [label, text] of Object.entries(fields)) await page.locator(id).getByLabel(label).fill(text);
        await page.keyboard.press("Enter");
        await page.shows(result, "output");
      }
      const user = (password, repeated = password) => ({ User: name, "New password": password, "Repeat it": repeated });
      const read = async (password) => (await as(`${name}:${password}`).send("GET", "/api/topics/orders/records")).status;
      await submit("#add-user", user("hunter2", "hunter3"), "differs");
      await submit("#add-user", user("hunter2"), "was added");
      assert.equal(await read("hunter2"), 403);
      await submit("#add-acl", { Principal: `User:${name}`, Name: "orders" }, "The ACL was added");
      assert.equal(await read("hunter2"), 200);
      await submit("#set-password", user("hunter4"), "has a new password");
      const login = async (password) => (await as().send("POST", "/api/session", { user: name, password })).status;
      assert.deepEqual([await login("hunter2"), await login("hunter4")], [401, 200]);
      assert.doesNotMatch((await page.content()) + cluster.log(), /hunter/);
      assert.equal(await page.locator("main img").count(), 0);

      const denial = rule({ principal: `User:${name}`, permission: "Deny" });
      await admin.api("POST", "/access/acls", { acl: denial });
      await page.button(`Remove ${name}`).click();
      await page.shows("was removed, with 1 ACL", "#toast");
      assert.equal(await login("hunter4"), 401);
      assert.deepEqual((await admin.api("GET", "/access?filter=img")).acls.items, [denial]);
      assert.deepEqual(page.errors, []);
    });

    it("removes exactly the ACL that is named, and refuses filters and misleading rules", async () => {
      const variants = [{}, { name: "*" }, { principal: "User:*" }, { operation: "All" }, { pattern: "Prefixed" }, { host: "10.0.0.0/8" }, { permission: "Deny" }, { resource: "Group" }];
      for (const more of variants) await admin.api("POST", "/access/acls", { acl: rule(more) });
      const all = async () => (await admin.api("GET", "/access")).acls.items.map((it) => JSON.stringify(it));
      let expected = await all();
      const removal = (more) => ["DELETE", "acls", { acl: rule(more), confirm: "User:erin" }];
      for (const [status, method, path, body] of [
        [422, ...removal({ name: undefined })],
        [400, ...removal({ pattern: "Match" })],
        [400, ...removal({ operation: "Any" })],
        [404, ...removal({ host: "" })],
        [400, "DELETE", "acls", { acl: rule() }],
        [404, "DELETE", "users", { name: "*", confirm: "*" }],
        [400, "DELETE", "users", { name: "carol" }],
        [409, "POST", "users", { name: "carol", password: "x" }],
        [400, "POST", "users", { name: "kauri-admin", password: "x" }],
        [400, "POST", "users", { name: "carol ", password: "x" }],
        ...["t ", "t,u", "*t"].map((name) => [400, "POST", "acls", { acl: rule({ name }) }]),
        ...["User:erin ", "User: erin", "User:User:erin", "User:e*"].map((principal) => [400, "POST", "acls", { acl: rule({ principal }) }]),
        [404, "PATCH", "users", { name: "absent", password: "x" }],
        ...[{ name: "team-*" }, { resource: "Group", operation: "Write" }, { principal: "erin" }].map((more) => [400, "POST", "acls", { acl: rule(more) }]),
      ]) {
        assert.equal((await admin.send(method, `/api/access/${path}`, body)).status, status, JSON.stringify(body));
      }
      for (const acl of variants.map(rule)) {
        await admin.api("DELETE", "/access/acls", { acl, confirm: acl.principal });
        expected = expected.filter((it) => it !== JSON.stringify(acl));
        assert.deepEqual(await all(), expected);
      }
    });

    it("asks before users lock themselves out, and then lets them only read", async () => {
      await addUser("erin");
      await run("acl allow erin --operation describe,alter --cluster");
      const erin = as("erin:erin's password");
      const denial = rule({ principal: "User:*", permission: "Deny", operation: "All", resource: "Cluster", name: "kafka-cluster" });
      assert.equal((await erin.send("POST", "/api/access/acls", { acl: denial })).status, 428);
      assert.equal((await erin.send("DELETE", "/api/access/users", { name: "erin", confirm: "erin" })).status, 409);
      const page = await newPage(browser, cluster.url);
      await logIn(page, "/access", "erin", "erin's password");
      const answers = [true, false, true, true];
      page.on("dialog", (dialog) => (answers.shift() ? dialog.accept() : dialog.dismiss()));
      for (const result of ["may take away your own right", "You can only read this page"]) {
        await page.locator("tr", { hasText: "User:erinAllowAlter" }).getByRole("button").click();
        await page.shows(result);
      }
      assert.deepEqual([answers, await page.locator("main [data-api]").count()], [[], 0]);
      for (const [method, path, body] of privileged) {
        assert.equal((await erin.send(method, `/api${path}`, body)).status, 403, path);
      }
    });
  });

  describe("of kauri server", () => {
    let count = 0;
    const started = [];
    afterEach(() => Promise.all(started.splice(0).map((node) => node.stop())));
    async function server(...args) {
      const port = 19_000 + 2 * ++count;
      const own = ["--node", "1", "--nodes", `1=${HOST}:${port}`, "--listen", `${HOST}:${port + 1}`, "--data-dir", `${scratch}/${count}`];
      const running = await start(["server", ...own, ...args], /\bserving\b(?! yet)/);
      started.push(running);
      return { ...running, url: running.output.match(/https?:\/\/[\d.:]+/)?.[0] };
    }

    it("shares a machine by default, but keeps to an address that was chosen", async () => {
      const [first, second] = [await server(), await server()];
      assert.notEqual(first.url, second.url);
      await assert.rejects(server("--console-listen", new URL(first.url).host), { code: 1, message: /--console-listen: cannot listen/ });
      await assert.rejects(server("--console-listen", "0.0.0.0:0"), { code: 3, message: /console_listen 0.0.0.0:0 can be reached/ });
      const without = await server("--console-listen", "off");
      assert.equal(without.url, undefined);
    });

    it("serves a listed name, kills nothing, and says when its node has died", async () => {
      const node = await server("--console-listen", "127.0.0.1:0", "--console-hosts", "kauri.example");
      assert.equal((await client(node.url).send("POST", "/api/nodes/1", { running: false })).status, 404);
      const page = await newPage(browser, node.url.replace("127.0.0.1", "kauri.example"));
      await page.goto("/");
      await page.shows("1 of 1");
      await node.stop("SIGKILL");
      await page.locator("#offline").waitFor();
    });

    it("takes an OAuth token, and applies the ACLs of its subject", async () => {
      const { publicKey, privateKey } = crypto.generateKeyPairSync("rsa", { modulusLength: 2048 });
      const jwks = file("jwks.json", JSON.stringify({ keys: [{ ...publicKey.export({ format: "jwk" }), kid: "1", alg: "RS256" }] }));
      const now = Math.floor(Date.now() / 1000);
      const token = (sub) => {
        const parts = [{ alg: "RS256", kid: "1" }, { iss: "idp", aud: "kauri", sub, iat: now, exp: now + 3600 }];
        const signed = parts.map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
        return `${signed}.${crypto.sign("sha256", Buffer.from(signed), privateKey).toString("base64url")}`;
      };
      const key = ["--cluster-key", `${scratch}/oauth.key`];
      execFileSync("kauri", ["key", "new", key[1]], { stdio: "pipe" });
      const oauth = ["--oauth-jwks", jwks, "--oauth-issuer", "idp", "--oauth-audience", "kauri", "--super-users", "User:root"];
      const node = await server(...key, ...oauth, "--console-listen", "127.0.0.1:0");
      const { send } = client(node.url, { ca: execFileSync("kauri", ["ca", ...key]) });
      for (const [expected, bearer] of [[200, token("root")], [403, token("guest")], [401, token("root").slice(0, -8)]]) {
        assert.equal((await send("GET", "/api/raft", undefined, { authorization: `Bearer ${bearer}` })).status, expected);
      }
    });

    it("presents the operator's certificate, and verifies the nodes' with console_ca", async () => {
      const openssl = (words) => execFileSync("openssl", words.split(" "), { cwd: scratch, stdio: "pipe" });
      const newKey = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256";
      openssl(`${newKey} -subj /CN=authority -keyout ca.key -out ca.pem`);
      const names = `-addext subjectAltName=IP:${HOST},IP:127.0.0.1 -addext basicConstraints=CA:false`;
      openssl(`${newKey} -subj /CN=node -keyout node.key -out node.pem -CA ca.pem -CAkey ca.key ${names}`);
      execFileSync("kauri", ["key", "new", `${scratch}/cluster.key`], { stdio: "pipe" });
      const key = ["--cluster-key", `${scratch}/cluster.key`];
      const password = execFileSync("kauri", ["user", "password", "kauri-admin", ...key]).toString().trim();
      const certificate = ["--certificate", `${scratch}/node.pem`, "--certificate-key", `${scratch}/node.key`];
      for (const [expected, ...more] of [[502], [200, "--console-ca", `${scratch}/ca.pem`]]) {
        const node = await server(...key, ...certificate, "--console-listen", "127.0.0.1:0", ...more);
        const { status, text } = await client(node.url, { ca: fs.readFileSync(`${scratch}/ca.pem`), auth: `kauri-admin:${password}` }).send("GET", "/api/topics");
        assert.equal(status, expected, text);
      }
    });
  });
});
