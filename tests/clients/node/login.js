// Logs in with kafkajs, once for each line of standard input (tests/clients/README.md).
const fs = require("fs");
const { setTimeout: sleep } = require("timers/promises");
const { Kafka, logLevel } = require("kafkajs");

async function run(mechanism, username, secret, topic, count) {
  const ssl = { ca: fs.readFileSync(process.env.KAURI_CA) };
  let sasl = { mechanism: mechanism.toLowerCase(), username, password: secret };
  if (mechanism === "TLS") {
    ssl.cert = ssl.key = fs.readFileSync(secret);
    sasl = undefined;
  } else if (mechanism === "OAUTHBEARER") {
    sasl = { mechanism: "oauthbearer", oauthBearerProvider: async () => ({ value: secret }) };
  }
  const kafka = new Kafka({ brokers: process.env.KAURI_BOOTSTRAP.split(","), ssl, sasl, logLevel: logLevel.NOTHING });
  const producer = kafka.producer();
  const consumer = kafka.consumer({ groupId: topic, maxWaitTimeInMs: 200 });
  const values = [];
  try {
    await producer.connect();
    await consumer.connect();
    await consumer.subscribe({ topic, fromBeginning: true });
    await consumer.run({ eachMessage: async ({ message }) => void values.push(message.value.toString()) });
    for (let sent = 0; values.length < count; sent++) {
      if (sent < count) await producer.send({ topic, messages: [{ value: `${sent}` }] });
      await sleep(100);
    }
  } finally {
    await Promise.all([producer.disconnect(), consumer.disconnect()]);
  }
  return values;
}

(async () => {
  for (const line of fs.readFileSync(0, "utf8").trim().split("\n")) {
    const [mechanism, user, secret, topic, count] = line.split(" ");
    await run(mechanism, user, secret, topic, Number(count)).then(
      (values) => console.log("read", ...values),
      (error) => console.log(`error: ${error}`),
    );
  }
  process.exit(0);
})();
