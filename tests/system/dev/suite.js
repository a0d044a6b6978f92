// A user's test suite, which test_packages.py runs with the `kauri` of the npm package.
const assert = require("node:assert");
const { execSync } = require("node:child_process");
const test = require("node:test");
const { Kafka, logLevel } = require("kafkajs");

test("a record arrives after its leader has moved", async () => {
  const kafka = new Kafka({ brokers: process.env.KAURI_BOOTSTRAP.split(","), logLevel: logLevel.NOTHING });
  execSync("kauri topic create orders --partitions 1");
  const producer = kafka.producer();
  await producer.connect();
  execSync("kauri fault move-leader --topic orders");
  await producer.send({ topic: "orders", messages: [{ value: "one" }] });
  await producer.disconnect();

  const consumer = kafka.consumer({ groupId: "billing", maxWaitTimeInMs: 100 });
  await consumer.subscribe({ topic: "orders", fromBeginning: true });
  const { message } = await new Promise((eachMessage) => consumer.run({ eachMessage }));
  await consumer.disconnect();
  assert.equal(message.value.toString(), "one");
});
