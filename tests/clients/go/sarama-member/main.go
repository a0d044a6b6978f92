// A member of a group with sarama; see ../../README.md.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/IBM/sarama"
)

type printer struct{}

func (printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for record := range claim.Messages() {
		fmt.Println(record.Partition, record.Offset)
		session.MarkMessage(record, "")
	}
	return nil
}

func main() {
	stopping, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	config := sarama.NewConfig()
	config.Version = sarama.V3_6_0_0
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	group, err := sarama.NewConsumerGroup(strings.Split(os.Getenv("KAURI_BOOTSTRAP"), ","), os.Getenv("KAURI_GROUP"), config)
	for err == nil && stopping.Err() == nil {
		err = group.Consume(stopping, []string{os.Getenv("KAURI_TOPIC")}, printer{})
	}
	if err == nil {
		err = group.Close()
	}
	if err != nil {
		log.Fatal(err)
	}
}
