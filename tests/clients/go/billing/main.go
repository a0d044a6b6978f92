// billing correct|commit-first writes an invoice for each order with franz-go, for the tests of `kauri fault-test`.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(os.Getenv("KAURI_BOOTSTRAP"), ",")...),
		kgo.ConsumerGroup("billing"),
		kgo.ConsumeTopics("orders"),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.HeartbeatInterval(500 * time.Millisecond),
		kgo.FetchMaxWait(500 * time.Millisecond),
	}
	if os.Args[1] == "correct" {
		inTransactions(context.Background(), options)
	} else {
		commitFirst(context.Background(), options)
	}
}

func inTransactions(ctx context.Context, options []kgo.Opt) {
	// With a new id after each start, nobody fences the transaction of a killed process.
	id := kgo.TransactionalID(fmt.Sprint("billing-", os.Getpid()))
	session, err := kgo.NewGroupTransactSession(append(options, id, kgo.RequireStableFetchOffsets())...)
	check(err)
	for {
		orders := session.PollFetches(ctx).Records()
		check(session.Begin())
		check(session.ProduceSync(ctx, invoices(orders)...).FirstErr())
		_, err := session.End(ctx, kgo.TryCommit)
		check(err)
	}
}

func commitFirst(ctx context.Context, options []kgo.Opt) {
	client, err := kgo.NewClient(append(options, kgo.DisableAutoCommit())...)
	check(err)
	for {
		orders := client.PollFetches(ctx).Records()
		check(client.CommitRecords(ctx, orders...))
		check(client.ProduceSync(ctx, invoices(orders)...).FirstErr())
	}
}

func invoices(orders []*kgo.Record) (records []*kgo.Record) {
	for _, order := range orders {
		records = append(records, &kgo.Record{Topic: "invoices", Value: order.Value})
	}
	return records
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
