// copier VERSION BOOTSTRAP INPUT OUTPUT ID copies a topic exactly once with franz-go, in version 1 or 2 of transactions, and
// aborts some of them. See ../../README.md.
package main

import (
	"context"
	"log"
	"math/rand"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"
)

func main() {
	version, bootstrap, input, output, id := os.Args[1], os.Args[2], os.Args[3], os.Args[4], os.Args[5]
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(bootstrap, ",")...),
		kgo.TransactionalID(id),
		kgo.ConsumerGroup("copiers"),
		kgo.ConsumeTopics(input),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.RequireStableFetchOffsets(),
		kgo.SessionTimeout(6 * time.Second),
		kgo.HeartbeatInterval(time.Second),
		kgo.TransactionTimeout(10 * time.Second),
	}
	if version == "1" {
		options = append(options, kgo.MaxVersions(kversion.V3_9_0()))
	}
	switch os.Getenv("KAURI_PROTOCOL") {
	case "classic":
		options = append(options, kgo.Balancers(kgo.RangeBalancer()))
	case "consumer":
		options = append(options, kgo.ServerSideBalancer())
	}
	session, err := kgo.NewGroupTransactSession(options...)
	check(err)
	ctx := context.Background()
	for {
		fetches := session.PollFetches(ctx)
		check(session.Begin())
		sent := kgo.AbortingFirstErrPromise(session.Client())
		fetches.EachRecord(func(record *kgo.Record) {
			session.Produce(ctx, &kgo.Record{Topic: output, Key: record.Key, Value: record.Value}, sent.Promise())
		})
		_, err := session.End(ctx, kgo.TransactionEndTry(sent.Err() == nil && rand.Intn(5) > 0))
		check(err)
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
