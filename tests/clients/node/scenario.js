// The scenario with kafkajs: admin and produce. Its consumer needs a group, so what was written is checked by offsets.
'use strict'

const net = require('net')
const { CompressionTypes, Kafka, logLevel } = require('kafkajs')

const PARTITIONS = 3
const RECORDS = 60
// An hour ago: retention could delete much older records.
const START_MS = Date.now() - 3_600_000

function check(holds, sentence) {
  if (!holds) throw new Error(sentence)
}

function records(mode, partition) {
  return Array.from({ length: RECORDS }, (_, number) => ({
    partition,
    key: number % 7 === 3 ? null : `${mode}/${partition}/${number}`,
    value: number % 11 === 5 ? null : `${mode} ${partition} ${number} `.repeat(1 + ((number * 5) % 97)),
    headers: number % 3 === 0 ? { mode, number: `${number}`, list: ['one', 'two'] } : {},
    timestamp: `${START_MS + number * 1000}`,
  }))
}

async function eventually(condition) {
  const end = Date.now() + 30_000
  while (!(await condition())) check(Date.now() < end, `${condition} does not become true`)
}

// kafkajs does not repeat EndTxn, and repeats TxnOffsetCommit after one error only.
async function commitAfterReconnect(brokers, topic) {
  const sockets = []
  const socketFactory = ({ host, port, onConnect }) => sockets[sockets.push(net.connect({ host, port }, onConnect)) - 1]
  const close = (socket) => socket.destroyed || new Promise((closed) => socket.once('close', closed).end())
  const kafka = new Kafka({ brokers, socketFactory, logLevel: logLevel.NOTHING })
  const producer = kafka.producer({ transactionalId: topic, idempotent: true, maxInFlightRequests: 1 })
  await producer.connect()
  const transaction = await producer.transaction()
  await transaction.send({ topic, messages: [{ partition: 0, value: 'in a transaction' }] })
  for (const offset of ['1', '2']) {
    await transaction.sendOffsets({ consumerGroupId: `${topic}-readers`, topics: [{ topic, partitions: [{ partition: 0, offset }] }] })
    await Promise.all(sockets.map(close))
  }
  await transaction.commit()
  await producer.disconnect()
}

async function main() {
  const brokers = process.env.KAURI_BOOTSTRAP.split(',')
  const kafka = new Kafka({ clientId: 'scenario', brokers, logLevel: logLevel.ERROR })
  const topic = `kafkajs-${process.pid}-${Date.now()}`
  const admin = kafka.admin()
  await admin.connect()
  check(await admin.createTopics({ topics: [{ topic, numPartitions: PARTITIONS, replicationFactor: 3 }] }), 'the topic exists')
  check(!(await admin.createTopics({ topics: [{ topic, numPartitions: PARTITIONS }] })), 'the topic is created twice')

  const modes = [
    { mode: 'none', acks: -1 },
    { mode: 'gzip', acks: -1, compression: CompressionTypes.GZIP },
    { mode: 'acks-0', acks: 0 },
    { mode: 'acks-1', acks: 1 },
    { mode: 'idempotent', acks: -1, idempotent: true },
  ]
  let done = 0
  for (const { mode, acks, compression, idempotent } of modes) {
    const producer = kafka.producer({ idempotent: Boolean(idempotent), maxInFlightRequests: 1, retry: { retries: 10 } })
    await producer.connect()
    for (let partition = 0; partition < PARTITIONS; partition++) {
      const sent = await producer.send({ topic, acks, compression, messages: records(mode, partition) })
      check(acks === 0 || (sent.length === 1 && sent[0].errorCode === 0), JSON.stringify(sent))
    }
    // Unacknowledged records may be lost with the connection.
    done += RECORDS
    await eventually(async () => (await admin.fetchTopicOffsets(topic)).every(({ high }) => high === `${done}`))
    await producer.disconnect()
  }

  const total = `${RECORDS * modes.length}`
  const offsets = await admin.fetchTopicOffsets(topic)
  check(offsets.length === PARTITIONS, JSON.stringify(offsets))
  check(offsets.every(({ low, high }) => low === '0' && high === total), JSON.stringify(offsets))
  const byTime = await admin.fetchTopicOffsetsByTimestamp(topic, START_MS + 30 * 1000)
  check(byTime.every(({ offset }) => offset === '30'), JSON.stringify(byTime))

  check((await admin.listTopics()).includes(topic), 'the topic is not listed')
  const { topics } = await admin.fetchTopicMetadata({ topics: [topic] })
  check(topics[0].partitions.length === PARTITIONS, JSON.stringify(topics))
  check(topics[0].partitions.every(({ replicas }) => replicas.length === 3), JSON.stringify(topics))
  await eventually(async () => {
    const { topics } = await admin.fetchTopicMetadata({ topics: [topic] })
    return topics[0].partitions.every(({ isr }) => isr.length === 3)
  })
  const cluster = await admin.describeCluster()
  check(cluster.brokers.length === 3 && cluster.controller !== null, JSON.stringify(cluster))
  const configs = await admin.describeConfigs({ includeSynonyms: false, resources: [{ type: 2, name: topic }] })
  check(configs.resources[0].configEntries.length > 0, JSON.stringify(configs))
  const change = { type: 2, name: topic, configEntries: [{ name: 'max.message.bytes', value: '2000000' }] }
  await admin.alterConfigs({ resources: [change] })
  await admin.deleteTopicRecords({ topic, partitions: [{ partition: 1, offset: '30' }] })
  check((await admin.fetchTopicOffsets(topic)).find(({ partition }) => partition === 1).low === '30', 'records are not deleted')
  await admin.createPartitions({ topicPartitions: [{ topic, count: PARTITIONS + 2 }] })
  const groupId = `${topic}-readers`
  await admin.setOffsets({ groupId, topic, partitions: [{ partition: 0, offset: '7' }] })
  const groupOffsets = await admin.fetchOffsets({ groupId, topics: [topic] })
  check(groupOffsets[0].partitions.find(({ partition }) => partition === 0).offset === '7', JSON.stringify(groupOffsets))
  check((await admin.listGroups()).groups.some((group) => group.groupId === groupId), 'the group is not listed')
  const described = await admin.describeGroups([groupId])
  check(described.groups[0].state === 'Empty', JSON.stringify(described))
  await admin.deleteGroups([groupId])
  await commitAfterReconnect(brokers, topic)
  await admin.deleteTopics({ topics: [topic] })
  while ((await admin.listTopics()).includes(topic));
  await admin.disconnect()
  console.log('did: create topics, describe topics, list topics, delete topics, describe configs, describe cluster')
  console.log('did: change configs, delete records, add partitions, list groups, describe groups, offsets of groups, delete groups')
  console.log('did: produce, compression, acks 0 and 1, idempotence, offsets by time, ends')
  console.log(`ok kafkajs ${require('kafkajs/package.json').version}`)
}

main().catch((error) => {
  console.log(`FAILED: ${error.stack}`)
  process.exit(1)
})
