// Encodes and decodes records with the registry client of KafkaJS. tests/system/schemas/test_serializers.py has the protocol.
"use strict";

const readline = require("node:readline");
const { SchemaRegistry } = require("@kafkajs/confluent-schema-registry");

async function respond({ action, topic, format: type, files, value, record }) {
  // A new client has no cached schema.
  const registry = new SchemaRegistry({ host: process.argv[2] });
  if (action === "read") return registry.decode(Buffer.from(record, "base64"));
  const subject = `${topic}-money`;
  await registry.register({ type, schema: files[0].text }, { subject });
  const references = [{ name: files[0].name, subject, version: 1 }];
  const { id } = await registry.register({ type, schema: files[1].text, references }, { subject: `${topic}-value` });
  return (await registry.encode(id, value)).toString("base64");
}

readline.createInterface({ input: process.stdin }).on("line", async (line) => {
  console.log(JSON.stringify(await respond(JSON.parse(line)).catch((error) => ({ error: error.message }))));
});
