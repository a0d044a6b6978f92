// sarama-copier BOOTSTRAP INPUT OUTPUT ID copies a topic exactly once with sarama, and aborts some transactions.
// Each transactional id keeps its partitions. See ../../README.md.
package main

import (
	"log"
	"math/rand"
	"os"
	"strings"

	"github.com/IBM/sarama"
)

const group = "copiers"

func main() {
	bootstrap, input, output, id := strings.Split(os.Args[1], ","), os.Args[2], os.Args[3], os.Args[4]
	config := sarama.NewConfig()
	config.Version = sarama.V3_6_0_0
	config.Net.MaxOpenRequests = 1
	config.Producer.Idempotent, config.Producer.Return.Successes = true, true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Retry.Max = 100
	config.Producer.Transaction.ID = id
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	producer := must(sarama.NewSyncProducer(bootstrap, config))
	consumer := must(sarama.NewConsumer(bootstrap, config))
	committed := must(must(sarama.NewClusterAdmin(bootstrap, config)).ListConsumerGroupOffsets(group, map[string][]int32{input: {0, 1, 2, 3, 4, 5}}))

	records := make(chan *sarama.ConsumerMessage, 500)
	for partition := int32(id[len(id)-1] - '0'); partition < 6; partition += 2 {
		block := committed.GetBlock(input, partition)
		if block.Err != sarama.ErrNoError {
			log.Fatal(block.Err)
		}
		reader := must(consumer.ConsumePartition(input, partition, max(block.Offset, 0)))
		go func() {
			for record := range reader.Messages() {
				records <- record
			}
		}()
	}
	for first := range records {
		batch := []*sarama.ConsumerMessage{first}
		for len(records) > 0 && len(batch) < 500 {
			batch = append(batch, <-records)
		}
		for !transact(producer, batch, output) {
		}
	}
}

// transact reports whether it has committed.
func transact(producer sarama.SyncProducer, batch []*sarama.ConsumerMessage, output string) bool {
	check(producer.BeginTxn())
	var copies []*sarama.ProducerMessage
	for _, record := range batch {
		copies = append(copies, &sarama.ProducerMessage{Topic: output, Key: sarama.ByteEncoder(record.Key), Value: sarama.ByteEncoder(record.Value)})
		check(producer.AddMessageToTxn(record, group, nil))
	}
	check(producer.SendMessages(copies))
	if rand.Intn(5) == 0 {
		check(producer.AbortTxn())
		return false
	}
	check(producer.CommitTxn())
	return true
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
