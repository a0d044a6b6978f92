// A member of a group with franz-go; see ../../README.md.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	stopping, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(os.Getenv("KAURI_BOOTSTRAP"), ",")...),
		kgo.ConsumerGroup(os.Getenv("KAURI_GROUP")),
		kgo.ConsumeTopics(os.Getenv("KAURI_TOPIC")),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
		kgo.Rack(os.Getenv("KAURI_CLIENT_RACK")),
		// A partition that was added is found at the next refresh, after 5 minutes by default.
		kgo.MetadataMaxAge(30 * time.Second),
		kgo.OnPartitionsLost(func(_ context.Context, _ *kgo.Client, lost map[string][]int32) {
			if len(lost) > 0 {
				fmt.Println("lost")
			}
		}),
	}
	switch os.Getenv("KAURI_PROTOCOL") {
	case "classic":
		options = append(options, kgo.Balancers(kgo.RangeBalancer()))
	case "consumer":
		options = append(options, kgo.ServerSideBalancer())
	default:
		options = append(options, kgo.SessionTimeout(6*time.Second), kgo.HeartbeatInterval(2*time.Second))
	}
	client, err := kgo.NewClient(options...)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	for stopping.Err() == nil {
		var lines strings.Builder
		client.PollFetches(stopping).EachRecord(func(record *kgo.Record) {
			fmt.Fprintln(&lines, record.Partition, record.Offset)
		})
		fmt.Print(lines.String())
	}
	if err := client.CommitUncommittedOffsets(context.Background()); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	client.Close()
}
