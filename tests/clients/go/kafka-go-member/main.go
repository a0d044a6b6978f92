// A member of a group with kafka-go; see ../../README.md.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/segmentio/kafka-go"
)

func main() {
	stopping, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers:        strings.Split(os.Getenv("KAURI_BOOTSTRAP"), ","),
		GroupID:        os.Getenv("KAURI_GROUP"),
		Topic:          os.Getenv("KAURI_TOPIC"),
		IsolationLevel: kafka.ReadCommitted,
		CommitInterval: time.Second,
		// Close waits for the fetch in flight.
		MaxWait:     time.Second,
		ErrorLogger: log.Default(),
	})
	defer reader.Close()
	for {
		record, err := reader.ReadMessage(stopping)
		if err == nil {
			fmt.Println(record.Partition, record.Offset)
		} else if stopping.Err() != nil {
			return
		} else {
			log.Fatal(err)
		}
	}
}
