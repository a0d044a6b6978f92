// Logs in with franz-go, once for each line of standard input (tests/clients/README.md).
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		count, _ := strconv.Atoi(words[4])
		if values, err := run(words[0], words[1], words[2], words[3], count); err != nil {
			fmt.Println("error:", err)
		} else {
			fmt.Println("read", strings.Join(values, " "))
		}
	}
}

func run(mechanism, user, secret, topic string, count int) ([]string, error) {
	authority, err := os.ReadFile(os.Getenv("KAURI_CA"))
	if err != nil {
		return nil, err
	}
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(authority)
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(os.Getenv("KAURI_BOOTSTRAP"), ",")...),
		kgo.DefaultProduceTopic(topic), kgo.ConsumeTopics(topic), kgo.ConsumerGroup(topic),
	}
	switch mechanism {
	case "PLAIN":
		options = append(options, kgo.SASL(plain.Auth{User: user, Pass: secret}.AsMechanism()))
	case "SCRAM-SHA-256":
		options = append(options, kgo.SASL(scram.Auth{User: user, Pass: secret}.AsSha256Mechanism()))
	case "SCRAM-SHA-512":
		options = append(options, kgo.SASL(scram.Auth{User: user, Pass: secret}.AsSha512Mechanism()))
	case "OAUTHBEARER":
		options = append(options, kgo.SASL(oauth.Auth{Token: secret}.AsMechanism()))
	case "TLS":
		pair, err := tls.LoadX509KeyPair(secret, secret)
		if err != nil {
			return nil, err
		}
		config.Certificates = []tls.Certificate{pair}
	}
	client, err := kgo.NewClient(append(options, kgo.DialTLSConfig(config))...)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	background := context.Background()
	if err := client.Ping(background); err != nil {
		return nil, err
	}
	var values []string
	for sent := 0; len(values) < count; sent++ {
		if sent < count {
			if err := client.ProduceSync(background, kgo.StringRecord(strconv.Itoa(sent))).FirstErr(); err != nil {
				return nil, err
			}
		}
		time.Sleep(100 * time.Millisecond)
		// Without a context the poll returns the buffered records at once.
		fetches := client.PollFetches(nil)
		if err := fetches.Err(); err != nil {
			return nil, err
		}
		fetches.EachRecord(func(record *kgo.Record) { values = append(values, string(record.Value)) })
	}
	return values, client.CommitUncommittedOffsets(background)
}
