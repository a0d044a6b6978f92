// Measures the console of a three-node `kauri dev` with many partitions: how long each view takes to open, and how
// much of a core it costs while it is open. Fails beyond one second, or 2 % for the nodes and the console together.
//
// usage: speed.js [PARTITIONS]    The default is 10,000, all in one topic that one group reads. Use a release build.
"use strict";

const fs = require("node:fs");
const { commit, dev, launch, newPage, pause, until } = require("./harness");

const [OPEN_MS_MAX, SHARE_MAX, OPENINGS, REFRESHES, WATCH_MS] = [1000, 0.02, 5, 10, 70_000];
const VIEWS = ["/", "/topics", "/topics/wide", "/topics/wide/records?follow=true", "/topics/wide/settings", "/groups", "/groups/all", "/transactions", "/raft"];

async function main(partitions) {
  const [cluster, browser] = await Promise.all([dev(), launch()]);
  await cluster.run(`topic create wide --partitions ${partitions} --timeout 10m`);
  await until(async () => (await cluster.api("GET", "/topics/wide")).doctor.findings.length === 0, 600_000);
  const records = Array.from({ length: partitions }, (_, partition) => ({ partition, value: `{"partition": ${partition}}` }));
  while (records.length) await cluster.api("POST", "/topics/wide/records", records.splice(0, 500));
  await commit(cluster, "all", "wide", [0]);
  await cluster.api("POST", "/groups/all/reset?topic=wide&to=earliest", { confirm: "all" });
  const [page, session] = [await newPage(browser, cluster.url), await browser.newBrowserCDPSession()];

  // Milliseconds of processor time, and of the clock, that pass during `work`.
  async function measure(work) {
    const read = async () => {
      const [user, system] = fs.readFileSync(`/proc/${cluster.pid}/stat`, "utf8").split(" ").slice(13);
      const { processInfo } = await session.send("SystemInfo.getProcessInfo");
      return [10 * user + 10 * system, processInfo.reduce((sum, it) => sum + 1000 * it.cpuTime, 0), performance.now()];
    };
    const before = await read();
    await work();
    const [kauri, chromium, clock] = (await read()).map((value, index) => value - before[index]);
    return { kauri, chromium, clock };
  }
  // Wait until the groups have gone back to sleep and their records are flushed.
  const idleShare = (time) => measure(() => pause(time)).then(({ kauri, clock }) => kauri / clock);
  let idle = await idleShare(5000);
  for (let earlier = Infinity, rounds = 6; rounds-- && Math.abs(earlier - idle) > 0.005; ) [earlier, idle] = [idle, await idleShare(5000)];

  const percent = (share) => `${(100 * share).toFixed(2)} %`;
  console.log(`${partitions} partitions. The idle nodes take ${percent(idle)} of a core, which is subtracted.`);
  const rows = {};
  for (const view of VIEWS) {
    const times = [];
    while (times.length < OPENINGS) times.push((await measure(() => page.goto(view))).clock);
    const opens = times.sort((a, b) => a - b)[OPENINGS >> 1];
    const pauseMs = Number(await page.locator("#live").getAttribute("data-refresh"));
    // The cost of refreshes in a row is far above the noise of the idle nodes. A page makes one after each pause.
    const refreshes = () => page.evaluate(async (count) => { while (count--) await refresh().then(() => new Promise(requestAnimationFrame)); }, REFRESHES);
    const cost = pauseMs ? await measure(refreshes) : { kauri: 0, chromium: 0, clock: 0 };
    const period = cost.clock + REFRESHES * pauseMs || 1;
    const share = Math.max(0, cost.kauri - idle * cost.clock) / period;
    rows[view] = { "opens (ms)": Math.round(opens), "pause (s)": pauseMs / 1000, kauri: percent(share), browser: percent(cost.chromium / period) };
    if (opens > OPEN_MS_MAX || share > SHARE_MAX) process.exitCode = 1;
  }
  console.table(rows);

  // The idle cost drifts, so measure it again on both sides.
  const closed = () => page.goto("about:blank").then(() => idleShare(WATCH_MS / 2));
  const before = await closed();
  await page.goto("/");
  const { kauri, chromium, clock } = await measure(() => pause(WATCH_MS));
  const after = await closed();
  idle = (before + after) / 2;
  console.log(`Without a page, the nodes take ${percent(before)} before and ${percent(after)} after.`);
  console.log(`The cluster's page, left open for ${WATCH_MS / 1000} s: kauri ${percent(kauri / clock - idle)}, browser ${percent(chromium / clock)}`);
  if (kauri / clock - idle > SHARE_MAX) process.exitCode = 1;
  await Promise.all([browser.close(), cluster.stop()]);
}

main(Number(process.argv[2] ?? 10_000));
