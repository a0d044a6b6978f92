// A member of a share group with franz-go; see ../../README.md.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	stopping, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	// The partitions in which an acknowledgement has failed since the last poll.
	var failed sync.Map
	client, err := kgo.NewClient(
		kgo.SeedBrokers(strings.Split(os.Getenv("KAURI_BOOTSTRAP"), ",")...),
		kgo.ShareGroup(os.Getenv("KAURI_GROUP")),
		kgo.ConsumeTopics(os.Getenv("KAURI_TOPIC")),
		kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) {
			for _, result := range results {
				if result.Err != nil {
					failed.Store(result.Partition, true)
				}
			}
		}),
	)
	if err != nil {
		log.Fatal(err)
	}
	for stopping.Err() == nil {
		records := client.PollFetches(stopping).Records()
		failed.Clear()
		var got, accepted strings.Builder
		for _, record := range records {
			fmt.Fprintln(&got, "got", record.Partition, record.Offset)
		}
		fmt.Print(got.String())
		for _, record := range records {
			if record.Offset%100 == 0 {
				record.Ack(kgo.AckReject)
			} else {
				record.Ack(kgo.AckAccept)
			}
		}
		if err := client.FlushAcks(context.Background()); err != nil {
			log.Fatal(err)
		}
		for _, record := range records {
			if _, hasFailed := failed.Load(record.Partition); !hasFailed && record.Offset%100 != 0 {
				fmt.Fprintln(&accepted, "accepted", record.Partition, record.Offset)
			}
		}
		fmt.Print(accepted.String())
	}
	client.Close()
}
