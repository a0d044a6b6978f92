// Uses every view in a real browser as a person would, also while nodes are killed. --full kills each node in turn.
"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs/promises");
const { after, afterEach, before, describe, it } = require("node:test");
const { commit, consume, createTopic, dev, launch, newPage, producer, until } = require("./harness");

const VIEWS = {
  "/": "Nodes up",
  "/topics": "orders",
  "/topics/orders": "End offset",
  "/topics/orders/records": "oldest first|newest first",
  "/topics/orders/settings": "retention.ms",
  "/topics/orders/consumers": "audit",
  "/groups": "audit",
  "/groups/audit": "Committed offset",
  "/groups/audit/reset?to=earliest": "After the reset",
  "/transactions": "Open transactions",
  "/schemas": "parcels-value",
  "/schemas/parcels-value": "Changes since version 1",
  "/raft": "orders-2",
  "/access": "Security is off",
};

describe("the views", () => {
  let cluster, browser, page;
  const clients = [];
  const write = (topic, records) => cluster.api("POST", `/topics/${topic}/records`, records);
  const values = () => page.locator("#records > details > summary > span:last-child").allTextContents();

  before(async () => {
    [cluster, browser] = await Promise.all([dev(), launch()]);
    page = await newPage(browser, cluster.url);
    page.on("dialog", (dialog) => (dialog.type() === "confirm" || page.errors.push(dialog.message()), dialog.accept()));
  });
  afterEach(() => assert.deepEqual(page.errors.splice(0), []));
  after(async () => {
    await Promise.all([browser.close(), ...clients.map((client) => client.disconnect())]);
    assert.equal(await cluster.stop(), 0);
  });

  it("say what to do when they are empty", async () => {
    const advice = { "/": "kauri bench", "/topics": "kauri produce", "/groups": "group.id", "/transactions": "transactional.id", "/schemas": "kauri schema register" };
    for (const [path, text] of Object.entries({ ...advice, "/raft": "kauri topic create", "/access": "--secure", "/connectors": "console_connect", "/topics/x": "Not found" })) {
      await page.goto(path);
      await page.shows(text);
    }
  });

  it("create a topic by keyboard alone", async () => {
    await page.goto("/");
    for (const target of [page.link("Topics"), page.getByText("Create a topic")]) {
      await target.waitFor();
      await until(async () => (await page.keyboard.press("Tab"), target.evaluate((it) => it === document.activeElement)));
      await page.keyboard.press("Enter");
      await page.waitForURL("/topics");
    }
    for (const text of ["orders", "3"]) {
      await page.keyboard.press("Tab");
      await page.keyboard.type(text);
    }
    await page.keyboard.press("Enter");
    await page.waitForURL("/topics/orders");
    await until(async () => (await page.reload(), (await page.locator("tr", { hasText: "in sync" }).count()) === 3));
  });

  it("configure, enlarge and delete a topic", async () => {
    await createTopic(cluster, "scratch", 1);
    await page.goto("/topics/scratch/settings");
    const retention = page.getByLabel("retention.ms", { exact: true });
    await retention.fill("soon");
    await retention.press("Enter");
    await page.shows("must be a whole number", "output");
    await retention.fill("60000");
    await retention.press("Enter");
    await page.shows("were changed", "#toast");
    await until(async () => (await cluster.api("GET", "/topics/scratch/settings")).settings["retention.ms"].value === "60000");

    await page.getByLabel("New number of partitions").fill("60");
    await page.button("Add partitions").click();
    await page.link("Next").click();
    await page.locator("#partition-59").waitFor();

    await page.link("Settings").click();
    await page.getByLabel("to confirm").fill("orders");
    await page.button("Delete the topic").click();
    await page.shows("nothing was changed", "output");
    await page.getByLabel("to confirm").fill("scratch");
    await page.button("Delete the topic").click();
    await page.waitForURL("/topics");
    await until(async () => (await cluster.send("GET", "/api/topics/scratch")).status === 404);
  });

  it("browse records from an offset and a time, and filter them", async () => {
    const start = Date.now() - 3_600_000 - (Date.now() % 60_000);
    await write("orders", Array.from({ length: 120 }, (_, n) => ({ value: `order ${n}`, partition: n % 3, timestamp: start + n * 1000 })));
    const show = async (first, press = page.button("Show")) => {
      await press.click();
      await until(async () => assert.equal((await values())[0], first));
    };
    await page.goto("/topics/orders");
    await show("order 119", page.link("Records"));
    await show("order 69", page.link("Older"));
    await page.getByLabel("From").selectOption("time");
    await page.getByLabel("Time (UTC)").fill(new Date(start + 60_000).toISOString().slice(0, 16));
    await show("order 60");
    await page.getByLabel("From").selectOption("offset");
    await page.getByRole("spinbutton", { name: "Offset" }).fill("10");
    await page.getByRole("spinbutton", { name: "Partition" }).fill("1");
    await show("order 31");
    await page.getByLabel("Filter").fill("order 7");
    await show("order 70");
    assert.deepEqual(await values(), ["order 70", "order 73", "order 76", "order 79"]);
  });

  it("write a record, follow it, and keep its tree and the focus while more arrive", async () => {
    await page.goto("/topics/orders/records");
    await page.link("Follow").click();
    await page.waitForURL(/follow/);
    await page.getByText("Write a record").click();
    await page.getByLabel("Key").fill("k1");
    await page.getByRole("textbox", { name: "Value", exact: true }).fill('{"customer": {"name": "Aroha"}}');
    await page.getByLabel("Headers").fill("source: console");
    await page.button("Write").click();
    const record = page.locator("#records > details", { hasText: "Aroha" });
    await record.locator("> summary").click();
    await write("orders", { value: "later" });
    await until(async () => (await values())[0] === "later");
    assert(await record.locator(".tree details details .string").isVisible());
    assert(await record.locator("> summary").evaluate((it) => it === document.activeElement));
    assert.match(await record.textContent(), /Header source.*console/);
    assert.equal(await page.getByLabel("Key").inputValue(), "k1");
  });

  it("show HTML, binary and huge records harmlessly", async () => {
    const attack = `"'></pre></details><script>alert(1)</script><img src=x onerror=alert(2)>`;
    await createTopic(cluster, "odd", 1);
    await write("odd", [
      { key: attack, value: attack, headers: [{ key: attack, value: attack }] },
      { value: JSON.stringify({ [attack]: [attack] }) },
      { value: { base64: "AP8bWw==" } },
      { value: "[".repeat(2000) + "]".repeat(2000) },
      { value: "x".repeat(1_000_000) },
    ]);
    await commit(cluster, attack, "odd", [1]);
    const response = await page.goto("/topics/odd/records");
    assert((await response.body()).length < 40_000);
    for (const text of [attack, "00 ff 1b 5b", "The first 4 KiB of 977 KiB"]) await page.shows(text);
    assert.equal(await page.locator("main script, main img").count(), 0);
    await page.locator("#record-0-4 summary").click();
    await page.link("Open this record, with up to 1 MiB").click();
    await page.waitForURL(/offset=4/);
    assert.equal((await page.locator("pre").textContent()).length, 1_000_000);
    await page.goto("/groups");
    await page.link(attack).click();
    await page.shows(attack, "h1");
    assert.equal(await page.locator("main script, main img").count(), 0);
  });

  it("decode and filter records of three formats, list their subjects, and show what a version changes", async () => {
    const avro = (...more) => JSON.stringify({ type: "record", name: "Parcel", fields: [{ name: "grams", type: "long" }, ...more] });
    const schemas = [
      ["parcels-value", "avsc", avro()],
      ["shop/parcel.proto", "proto", 'syntax = "proto3";\n// <img src=x onerror=alert(1)>\nmessage Parcel { int64 grams = 1; }'],
      ["labels", "json", '{"type": "object"}'],
      ["parcels-value", "avsc", avro({ name: "town", type: "string", default: "Nelson" })],
    ];
    await createTopic(cluster, "parcels", 1);
    for (const [at, [subject, ending, text]] of schemas.entries()) {
      const file = `${cluster.directory}/parcel.${ending}`;
      await fs.writeFile(file, text);
      await cluster.run(`schema register ${subject} --registry ${cluster.registry}`, file);
      const producing = cluster.run(`produce parcels --schema=${subject} --registry ${cluster.registry}`);
      producing.child.stdin.end(`{"grams": ${500 + at}}`);
      await producing;
    }

    await page.link("Schemas").click();
    for (const row of ["parcels-valueAvro24", "shop/parcel.protoProtobuf12", "labelsJSON Schema13"]) await page.shows(row, "tr");
    await page.link("shop/parcel.proto").click();
    await page.shows("<img src=x", "#schema");
    await page.goto("/schemas?filter=value");
    assert.equal(await page.locator("tbody tr").count(), 1);
    await page.link("parcels-value").click();
    await page.shows('"name": "town"', "#schema ins");
    await page.shows('"name": "grams"', "#schema span");
    await page.link("1").click();
    await page.shows("The first version");
    assert.equal(await page.locator("ins, del").count(), 0);

    await page.link("Records").click();
    for (const text of ["Avro, schema 1", "Protobuf, schema 2", "JSON Schema, schema 3"]) await page.shows(text);
    assert.deepEqual(await values(), ['{"grams":503,"town":"Nelson"}', '{"grams":502}', '{"grams":501}', '{"grams":500}']);
    await page.getByLabel("Filter").fill('"grams":501');
    await page.button("Show").click();
    await page.waitForURL(/501/);
    assert.deepEqual(await values(), ['{"grams":501}']);
    await page.getByLabel("Raw").check();
    await page.button("Show").click();
    await page.waitForURL(/raw=true/);
    assert.deepEqual(await values(), []);
  });

  it("name the consumer that lags, and plot the lag", async () => {
    await createTopic(cluster, "payments", 2);
    await commit(cluster, "billing", "payments", [0, 0]);
    clients.push(...(await Promise.all(["quick", "stuck"].map((name) => consume(cluster, "billing", name, "payments")))));
    await until(async () => (await cluster.api("GET", "/groups/billing")).members.filter((it) => it.partitions === 1).length === 2);
    clients[1].pause([{ topic: "payments" }]);
    // A fetch that was waiting may still deliver records, so write until some stay unread.
    await page.goto("/groups");
    await until(async () => {
      await write("payments", [0, 1].map((partition) => ({ partition, value: "paid" })));
      return (await cluster.api("GET", "/groups/billing")).members.some((it) => it.client_id === "stuck" && it.lag >= 10);
    });
    await page.shows(/billing.*read by stuck/, "tbody tr:first-child");
    await page.link("billing").click();
    await page.shows(/stuck at .* is furthest behind/, "#verdict");
    await page.locator('.plot polyline[stroke="#000001"]').waitFor({ state: "attached" });
    const refused = await cluster.send("POST", "/api/groups/billing/reset?to=latest", { confirm: "billing" });
    assert.equal(refused.status, 409);
  });

  it("list the consumers of a topic with the lag of that topic alone, and delete only a group without members", async () => {
    const odd = " a/b?c#d %41 {name}\n<b>ü";
    await commit(cluster, odd, "odd", [2]);
    await commit(cluster, odd, "payments", [0]);
    await page.goto("/topics/payments");
    await page.link("Consumers").click();
    await page.shows(/billingclassicStable22 of 2 partitions.*read by stuck/, "tr");
    await page.shows(/üclassicEmpty01 of 2 partitions/, "tr");
    assert.equal(await page.locator("tbody tr").count(), 2);
    const lags = async () => (await cluster.api("GET", "/topics/odd/consumers")).groups.items.map((it) => it.lag);
    assert.deepEqual(await lags(), [4, 3]);

    async function remove(name) {
      await page.goto("/topics/payments/consumers");
      await page.getByRole("link", { name }).click();
      await page.locator("#delete summary").click();
      await page.button("Delete the group").click();
    }
    await remove("billing");
    await page.shows("The group has members", "output");
    await Promise.all(clients.splice(0).map((client) => client.disconnect()));
    for (const name of ["billing", "a/b?c"]) {
      await remove(name);
      await page.waitForURL("/groups");
    }
    assert.deepEqual(await lags(), [4]);
    await page.goto("/topics/payments/consumers");
    await page.shows("No group reads this topic");
  });

  it("reset offsets after a preview", async () => {
    await commit(cluster, "audit", "orders", [5, 6, 7]);
    const committed = async () => (await cluster.api("GET", "/groups/audit")).partitions.items.map((it) => it.committed_offset).sort();
    await page.goto("/groups/audit");
    await page.shows("No member reads", "#verdict");
    await page.getByText("Reset offsets", { exact: true }).click();
    await page.locator("select[name=to]").selectOption("offset");
    await page.getByRole("spinbutton", { name: "Offset" }).fill("6");
    await page.button("Preview").click();
    await page.shows("skip 1 offset and read 1 again");
    assert.deepEqual(await committed(), [5, 6, 7]);
    await page.button("Reset the offsets").click();
    await page.waitForURL("/groups/audit");
    assert.deepEqual(await committed(), [6, 6, 6]);
  });

  it("list an open transaction, and hide its records unless asked", async () => {
    clients.push(await producer(cluster, { transactionalId: "invoices-1", idempotent: true, maxInFlightRequests: 1, transactionTimeout: 600_000 }));
    const transaction = await clients[0].transaction();
    await transaction.send({ topic: "odd", messages: [{ value: "undecided" }] });
    await page.goto("/transactions");
    await page.shows(/invoices-1.*Ongoing.*odd-0/, "tr");
    const last = async (query) => (await cluster.api("GET", `/topics/odd/records?limit=1&max_bytes=9&${query}`)).records[0].value.text;
    assert.deepEqual([await last(""), await last("uncommitted=true")], ["xxxxxxxxx", "undecided"]);
    await transaction.abort();
    await page.shows("No transaction is open");
    await clients.pop().disconnect();
  });

  it("plot throughput and latency, and have a light and a dark theme", async () => {
    await write("orders", { value: "traffic" });
    await page.goto("/");
    await until(async () => (await page.locator(".plot svg").count()) === 3);
    await page.shows(/Node 1.*up.*free of/, "tr");
    const isDark = () => page.evaluate(() => Number(getComputedStyle(document.body).backgroundColor.match(/\d+/)) < 128);
    assert(!(await isDark()));
    await page.emulateMedia({ colorScheme: "dark" });
    assert(await isDark());
    await page.button("Switch between light and dark").click();
    await page.reload();
    assert(!(await isDark()));
  });

  it("show the election after a node is killed, and all work without it", async () => {
    const group = async () => (await cluster.api("GET", "/raft?topic=orders")).partitions.items[0];
    for (const node of process.argv.includes("--full") ? [1, 2, 3] : [(await group()).leader]) {
      await page.goto("/raft");
      const before = await group();
      await page.button(`Kill node ${node}`).click();
      await page.shows(`Node ${node} (down)`, "th");
      await page.shows(new RegExp(`^orders-0Node [^${node}].*down`), "#group-orders-0");
      const { leader, replicas } = await until(async () => group().then((it) => it.leader !== null && it));
      assert(before.leader !== node || replicas[leader].term > before.replicas[node].term);
      for (const [path, text] of Object.entries(VIEWS)) {
        await until(async () => (await page.goto(path)).ok() && new RegExp(text).test(await page.locator("main").textContent()));
        await until(() => cluster.api("GET", path === "/" ? "/cluster" : path));
      }
      await write("orders", { value: "with two nodes", partition: 0 });
      await page.goto("/");
      await page.shows(`the replicas on the nodes ${node} are down or behind`, ".finding");
      await page.button(`Start node ${node}`).click();
      await page.shows("all replicas are in sync", "#verdict");
    }
  });

  it("explain why a partition cannot be written, and recover from a crash of all nodes", async () => {
    await page.goto("/topics/orders");
    for (const node of [1, 2]) {
      await page.button(`Kill node ${node}`).click();
      await page.button(`Start node ${node}`).waitFor();
    }
    await page.shows(/3 partitions cannot be written.*2 do not answer: 1, 2.*Next step.*Start them again/, ".finding");
    await page.shows("cannot be written: no-majority", "#partition-0");
    await page.button("Kill node 3").click();
    await page.shows("The cluster does not respond");
    await Promise.all([1, 2].map((node) => cluster.api("POST", `/nodes/${node}`, { running: true })));
    await page.button("Start node 3").click();
    await page.shows("all replicas are in sync", "#verdict");
    await until(async () => (await cluster.api("GET", "/topics/orders/records?filter=Aroha")).records.length === 1);
  });

  it("show a move, and why it is blocked", async () => {
    await cluster.run("topic create single --partitions 1 --replication-factor 1");
    const [from] = (await until(() => cluster.api("GET", "/topics/single"))).partitions.items[0].replicas;
    const to = (from % 3) + 1;
    await cluster.api("POST", `/nodes/${to}`, { running: false });
    const admin = cluster.kafka("test").admin();
    clients.push(admin);
    await admin.connect();
    await until(() => admin.alterPartitionReassignments({ topics: [{ topic: "single", partitionAssignment: [{ partition: 0, replicas: [to] }] }] }));
    await page.goto("/");
    await page.shows(new RegExp(`single-0${from}${to}operatorblocked`), "#moves");
  });
});
