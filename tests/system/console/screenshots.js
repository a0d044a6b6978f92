// Makes the console's pictures in docs/images, of a cluster with a small shop on it. It takes about a minute.
//
// usage: screenshots.js [DIRECTORY]    With a directory, every view goes there as well, in light and in dark.
"use strict";

const { HOST, commit, consume, createTopic, dev, launch, logIn, newPage, pause, producer, webService, worker } = require("./harness");

const IMAGES = `${__dirname}/../../../docs/images`;
const LOAD_SECONDS = 48;
const PRODUCTS = ["manuka honey", "flat white", "merino socks", "feijoa jam"];

function order(n) {
  const customer = { id: `c-${100 + ((n * 37) % 89)}`, city: ["Auckland", "Nelson", "Dunedin"][n % 3] };
  const items = [{ product: PRODUCTS[n % 4], quantity: 1 + (n % 3) }];
  return { key: customer.id, value: JSON.stringify({ order: n, customer, items, paid: n % 5 > 0 }), headers: { source: "web" } };
}

async function main(directory) {
  const connect = `http://${HOST}:18083`;
  const [cluster, browser, service] = await Promise.all([dev("--connect", connect), launch(), webService()]);
  const page = await newPage(browser, cluster.url, { viewport: { width: 1280, height: 776 } });
  async function shoot(name, path, { published, prepare } = {}) {
    if (!directory && !published) return;
    await page.goto(path);
    await prepare?.();
    for (const colorScheme of ["light", "dark"]) {
      await page.emulateMedia({ colorScheme });
      if (directory) await page.screenshot({ path: `${directory}/${name}-${colorScheme}.png` });
      if (published === colorScheme) await page.screenshot({ path: `${IMAGES}/console-${name}.png` });
    }
  }
  await shoot("empty", "/topics", { prepare: () => page.getByText("Create a topic").click() });

  for (const [topic, partitions] of Object.entries({ orders: 6, payments: 3, shipments: 3 })) await createTopic(cluster, topic, partitions);
  await commit(cluster, "audit", "payments", [0, 0, 0]);
  const slow = () => pause(25);
  const members = [["billing", "billing-1"], ["billing", "billing-2", slow], ["search", "indexer-1"]];
  await Promise.all(members.map(([group, name, work]) => consume(cluster, group, name, "orders", work)));
  const shop = await producer(cluster);
  await page.goto("/groups");
  let n = 0;
  for (const began = Date.now(); Date.now() - began < LOAD_SECONDS * 1000; await pause(100)) {
    const length = Math.round(40 + 25 * Math.sin((Date.now() - began) / 5000));
    await shop.send({ topic: "orders", messages: Array.from({ length }, () => order(++n)) });
    await shop.send({ topic: "payments", messages: [{ value: `paid ${n}` }] });
  }

  await shoot("cluster", "/", { published: "light" });
  await shoot("group", "/groups/billing", { published: "light" });
  await shoot("groups", "/groups");
  const open = () => page.locator("#records > details > summary").nth(2).click();
  await shoot("records", "/topics/orders/records", { published: "dark", prepare: open });
  const invoices = await producer(cluster, { transactionalId: "invoices-1", idempotent: true, maxInFlightRequests: 1 });
  await (await invoices.transaction()).send({ topic: "shipments", messages: [{ value: "parcel" }] });
  const others = { topics: "/topics", topic: "/topics/orders", settings: "/topics/orders/settings", transactions: "/transactions" };
  for (const [name, path] of Object.entries({ ...others, reset: "/groups/audit/reset?to=latest" })) await shoot(name, path);
  await shoot("consumers", "/topics/orders/consumers");
  await shoot("delete-group", "/groups/audit", { prepare: async () => (await page.locator("#delete summary").click(), page.locator("footer").scrollIntoViewIfNeeded()) });
  await shoot("connect-down", "/connectors");
  const pipelines = await worker(cluster, connect, ["distributed", "--group", "pipelines", "--name", "worker-1"]);
  Object.assign(service.responses, { "/warehouse": [404, "no such endpoint"], "/fraud-check": [503, "overloaded"] });
  for (const [name, topics] of Object.entries({ warehouse: "orders,returns", "fraud-check": "payments", receipts: "payments" })) {
    await pipelines.create({ name, config: { "connector.class": "http-sink", topics, url: `${service.url}/${name}` } });
  }
  await shoot("connectors", "/connectors", { prepare: () => page.shows(/Failed.*Retrying.*Running10 offsets/) });
  await shoot("connector", "/connectors/pipelines/warehouse", { published: "light" });
  await pipelines.stop();
  const kill = (node, text) => async () => (await page.button(`Kill node ${node}`).click(), page.shows(text));
  await shoot("raft", "/raft", { published: "dark", prepare: kill(2, /^(?!.*none).*Node 2 \(down\)/) });
  await shoot("degraded", "/");
  await shoot("stopped", "/topics/orders", { prepare: kill(3, "no-majority") });
  if (directory) {
    await page.setViewportSize({ width: 420, height: 900 });
    await shoot("phone", "/");
    const secure = await dev("--secure", "--nodes", "1");
    await shoot("login", secure.url);
    await page.setViewportSize({ width: 1280, height: 1000 });
    for (const words of ["user add billing", "acl allow billing --consume orders --group billing"]) await secure.run(words, "--cluster-key", `${secure.directory}/cluster.key`);
    await logIn(page, secure.url, "kauri-admin", secure.password);
    await shoot("access", `${secure.url}/access`, { prepare: async () => (await page.getByText("Add a user").click(), page.getByText("Add an ACL").click()) });
    await secure.stop();
  }
  await Promise.all([browser.close(), cluster.stop()]);
  // The clients would go on trying to reconnect.
  process.exit();
}

main(process.argv[2]);
