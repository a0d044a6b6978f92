// A producer with franz-go that prints each record and its delivery report; see ../../README.md.
//
// This client treats a recreated topic as a different topic, and fails all records for it (UNKNOWN_TOPIC_ID)
// unless the program purges the topic. This program does not.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

type partition struct {
	topic string
	index int
}

var (
	name   = os.Getenv("KAURI_SENDER")
	client *kgo.Client
	// How many partitions to write to, by topic.
	wanted sync.Map
	output sync.Mutex
	number int
)

func say(words ...any) {
	output.Lock()
	defer output.Unlock()
	fmt.Println(words...)
}

func next(to partition) int {
	output.Lock()
	defer output.Unlock()
	number++
	fmt.Println("sent", number, to.topic, to.index)
	return number
}

func send(to partition) {
	own := next(to)
	record := &kgo.Record{Topic: to.topic, Partition: int32(to.index), Value: []byte(fmt.Sprint(name, " ", own))}
	client.Produce(context.Background(), record, func(record *kgo.Record, err error) {
		if err == nil {
			say("delivered", own, record.Offset)
			return
		}
		say("failed", own, strings.ReplaceAll(err.Error(), "\n", " "))
	})
}

func (to partition) isWanted() bool {
	count, _ := wanted.Load(to.topic)
	return count.(int) > to.index
}

func write(to partition) {
	// This client refuses records for partitions that are not in its metadata, and loads a topic's metadata with its first record.
	for to.index > 0 && to.isWanted() {
		if leader, _, _ := client.PartitionLeader(to.topic, int32(to.index)); leader >= 0 {
			break
		}
		client.ForceMetadataRefresh()
		time.Sleep(5 * time.Millisecond)
	}
	for to.isWanted() {
		for range 8 {
			send(to)
			time.Sleep(time.Millisecond)
		}
		time.Sleep(400 * time.Millisecond)
	}
}

func main() {
	var err error
	client, err = kgo.NewClient(
		kgo.SeedBrokers(strings.Split(os.Getenv("KAURI_BOOTSTRAP"), ",")...),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerLinger(0),
		kgo.ProduceRequestTimeout(10*time.Second),
		kgo.RecordDeliveryTimeout(60*time.Second),
		kgo.MetadataMinAge(100*time.Millisecond),
	)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	var writers sync.WaitGroup
	started := map[partition]bool{}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		var topic string
		var count int
		fmt.Sscan(input.Text(), &topic, &count)
		wanted.Store(topic, count)
		say("told", topic, count)
		for index := range count {
			to := partition{topic, index}
			if !started[to] {
				started[to] = true
				writers.Go(func() { write(to) })
			}
		}
	}
	wanted.Range(func(topic, _ any) bool { wanted.Store(topic, 0); return true })
	writers.Wait()
	// Waits for all records in flight.
	client.Flush(context.Background())
	client.Close()
}
