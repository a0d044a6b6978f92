// A member of a group with kafkajs; see ../README.md.
'use strict'

const { Kafka, logLevel } = require('kafkajs')

const { KAURI_BOOTSTRAP, KAURI_TOPIC, KAURI_GROUP } = process.env

async function main() {
  const kafka = new Kafka({ clientId: 'member', brokers: KAURI_BOOTSTRAP.split(','), logLevel: logLevel.NOTHING })
  const consumer = kafka.consumer({ groupId: KAURI_GROUP, sessionTimeout: 6000, heartbeatInterval: 1000 })
  await consumer.connect()
  await consumer.subscribe({ topic: KAURI_TOPIC, fromBeginning: true })
  process.once('SIGTERM', async () => {
    await consumer.disconnect()
    process.exit(0)
  })
  // Node writes to pipes synchronously.
  await consumer.run({ eachMessage: async ({ partition, message }) => void process.stdout.write(`${partition} ${message.offset}\n`) })
}

main().catch((error) => {
  console.error(error)
  process.exit(1)
})
