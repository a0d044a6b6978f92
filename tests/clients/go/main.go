// The scenario with franz-go.
package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	partitions = 3
	perWay     = 60
	stepMs     = 1_000
)

// An hour ago: retention could delete much older records.
var startMs = time.Now().UnixMilli() - 3_600_000

type way struct {
	name    string
	options []kgo.Opt
}

func ways() []way {
	plain := kgo.DisableIdempotentWrite()
	codec := func(codec kgo.CompressionCodec) kgo.Opt { return kgo.ProducerBatchCompression(codec) }
	return []way{
		{"none", []kgo.Opt{plain, codec(kgo.NoCompression())}},
		{"gzip", []kgo.Opt{plain, codec(kgo.GzipCompression())}},
		{"snappy", []kgo.Opt{plain, codec(kgo.SnappyCompression())}},
		{"lz4", []kgo.Opt{plain, codec(kgo.Lz4Compression())}},
		{"zstd", []kgo.Opt{plain, codec(kgo.ZstdCompression())}},
		{"acks-0", []kgo.Opt{plain, kgo.RequiredAcks(kgo.NoAck()), codec(kgo.NoCompression())}},
		{"acks-1", []kgo.Opt{plain, kgo.RequiredAcks(kgo.LeaderAck()), codec(kgo.NoCompression())}},
		{"idempotent", []kgo.Opt{codec(kgo.Lz4Compression())}},
	}
}

func records(topic string, number int, name string, partition int32) []*kgo.Record {
	var all []*kgo.Record
	for i := range perWay {
		record := &kgo.Record{
			Topic:     topic,
			Partition: partition,
			Timestamp: time.UnixMilli(startMs + int64(number*perWay+i)*stepMs),
			Value:     bytes.Repeat([]byte(fmt.Sprintf("%s %d %d ", name, partition, i)), 1+i*5%97),
		}
		if i%7 != 3 {
			record.Key = []byte(fmt.Sprintf("%s/%d/%d", name, partition, i))
		}
		if i%11 == 5 {
			record.Value = nil
		} else if i%11 == 6 {
			record.Value = []byte{}
		}
		if i%3 == 0 {
			record.Headers = []kgo.RecordHeader{
				{Key: "way", Value: []byte(name)}, {Key: "number", Value: []byte(fmt.Sprint(i))},
				{Key: "way", Value: []byte("again")}, {Key: "nothing", Value: nil},
			}
		}
		all = append(all, record)
	}
	return all
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 100*time.Second)
	defer cancel()
	seeds := kgo.SeedBrokers(strings.Split(os.Getenv("KAURI_BOOTSTRAP"), ",")...)
	topic := fmt.Sprintf("franz-go-%d", time.Now().UnixNano())

	client := open(seeds)
	defer client.Close()
	admin := kadm.NewClient(client)
	created, err := admin.CreateTopic(ctx, partitions, 3, nil, topic)
	must(err)
	check(created.ID != kadm.TopicID{}, "the topic has no id")

	expected := make([][]*kgo.Record, partitions)
	for number, way := range ways() {
		options := append(way.options, seeds, kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchMaxBytes(20_000))
		producer := open(options...)
		for partition := range int32(partitions) {
			batch := records(topic, number, way.name, partition)
			must(producer.ProduceSync(ctx, batch...).FirstErr())
			expected[partition] = append(expected[partition], records(topic, number, way.name, partition)...)
		}
		if way.name == "acks-0" {
			// With acks=0, the next producer could overtake the last records.
			read(ctx, seeds, topic, kgo.NewOffset().AtStart(), 0, int64(len(expected[0])))
		}
		producer.Close()
	}

	total := int64(len(expected[0]))
	found := read(ctx, seeds, topic, kgo.NewOffset().AtStart(), 0, total)
	for partition := range int32(partitions) {
		compare(partition, found[partition], expected[partition])
	}
	middle := total/2 + 3
	for partition, found := range read(ctx, seeds, topic, kgo.NewOffset().At(middle), middle, total) {
		check(found[0].Offset == middle, "partition %d read from %d instead of %d", partition, found[0].Offset, middle)
	}
	afterMilli := kgo.NewOffset().AfterMilli(startMs + middle*stepMs - stepMs/2)
	for partition, found := range read(ctx, seeds, topic, afterMilli, middle, total) {
		check(found[0].Offset == middle, "partition %d read from %d by time instead of %d", partition, found[0].Offset, middle)
	}

	ends, err := admin.ListEndOffsets(ctx, topic)
	must(err)
	ends.Each(func(end kadm.ListedOffset) { must(end.Err); check(end.Offset == total, "end %d", end.Offset) })
	for _, wanted := range []int64{0, 1, total - 1} {
		times, err := admin.ListOffsetsAfterMilli(ctx, startMs+wanted*stepMs, topic)
		must(err)
		times.Each(func(at kadm.ListedOffset) { must(at.Err); check(at.Offset == wanted, "by time %d", at.Offset) })
	}

	topics, err := admin.ListTopics(ctx)
	must(err)
	check(topics.Has(topic), "the topic is not listed")
	check(len(topics[topic].Partitions) == partitions && topics[topic].Partitions.NumReplicas() == 3, "partitions")
	configs, err := admin.DescribeTopicConfigs(ctx, topic)
	must(err)
	check(len(configs[0].Configs) > 0, "the topic has no configs")
	brokers, err := admin.ListBrokers(ctx)
	must(err)
	check(len(brokers) == 3, "%d brokers", len(brokers))
	administer(ctx, admin, topic, middle)
	reassign(ctx, admin, topic, brokers.NodeIDs())
	deleted, err := admin.DeleteTopics(ctx, topic)
	must(err)
	must(deleted.Error())
	for {
		topics, err := admin.ListTopics(ctx)
		must(err)
		if !topics.Has(topic) {
			break
		}
	}
	fmt.Println("did: create topics, describe topics, list topics, delete topics, describe configs, describe cluster")
	fmt.Println("did: change configs, delete records, add partitions, list groups, describe groups, offsets of groups, delete groups")
	fmt.Println("did: produce, compression, acks 0 and 1, idempotence, read by partition, read from an offset, offsets by time, ends")
	fmt.Println("ok franz-go")
}

// administer alters the topic, and commits an offset for a group without members.
func administer(ctx context.Context, admin *kadm.Client, topic string, middle int64) {
	value := "2000000"
	changed, err := admin.AlterTopicConfigs(ctx, []kadm.AlterConfig{{Op: kadm.SetConfig, Name: "max.message.bytes", Value: &value}}, topic)
	must(err)
	must(changed[0].Err)
	var before kadm.Offsets
	before.AddOffset(topic, 1, middle, -1)
	emptied, err := admin.DeleteRecords(ctx, before)
	must(err)
	must(emptied.Error())
	more, err := admin.CreatePartitions(ctx, 2, topic)
	must(err)
	must(more.Error())

	group := topic + "-readers"
	var place kadm.Offsets
	place.AddOffset(topic, 0, 7, -1)
	committed, err := admin.CommitOffsets(ctx, group, place)
	must(err)
	must(committed.Error())
	fetched, err := admin.FetchOffsets(ctx, group)
	must(err)
	at, found := fetched.Lookup(topic, 0)
	check(found && at.At == 7, "the group is at %v", at)
	groups, err := admin.ListGroups(ctx)
	must(err)
	check(slices.Contains(groups.Groups(), group), "the group is not listed")
	described, err := admin.DescribeGroups(ctx, group)
	must(err)
	check(described[group].State == "Empty", "the group is %v", described[group])
	gone, err := admin.DeleteGroups(ctx, group)
	must(err)
	must(gone.Error())
}

// reassign takes replicas from a partition and gives them back, cancels a throttled move, and elects the preferred leader.
func reassign(ctx context.Context, admin *kadm.Client, topic string, nodes []int32) {
	first := kadm.TopicsSet{topic: {0: {}}}
	// A nil target cancels.
	alter := func(target []int32) error {
		altered, err := admin.AlterPartitionAssignments(ctx, kadm.AlterPartitionAssignmentsReq{topic: {0: target}})
		must(err)
		return altered.Error()
	}
	// Returns the leader, once the partition has these replicas and does not move.
	await := func(replicas []int32) int32 {
		for {
			moving, err := admin.ListPartitionReassignments(ctx, first)
			must(err)
			topics, err := admin.ListTopics(ctx, topic)
			must(err)
			if partition := topics[topic].Partitions[0]; len(moving[topic]) == 0 && slices.Equal(partition.Replicas, replicas) {
				return partition.Leader
			}
			time.Sleep(50 * time.Millisecond)
		}
	}
	throttle := func(operation kadm.IncrementalOp) {
		rate := kadm.AlterConfig{Op: operation, Name: "follower.replication.throttled.rate", Value: kadm.StringPtr("1000")}
		changed, err := admin.AlterBrokerConfigs(ctx, []kadm.AlterConfig{rate}, nodes[0])
		must(err)
		must(changed[0].Err)
	}

	must(alter(nodes[2:]))
	await(nodes[2:])
	throttle(kadm.SetConfig)
	must(alter([]int32{nodes[2], nodes[0]}))
	moving, err := admin.ListPartitionReassignments(ctx, first)
	must(err)
	check(slices.Equal(moving[topic][0].AddingReplicas, nodes[:1]), "the throttled move: %v", moving)
	must(alter(nil))
	await(nodes[2:])
	check(alter(nil) == kerr.NoReassignmentInProgress, "a cancellation of nothing")
	throttle(kadm.DeleteConfig)

	// Without an election, the preferred leader would take over after 15 s.
	must(alter(nodes))
	check(await(nodes) == nodes[2], "the only replica leads no more")
	elected, err := admin.ElectLeaders(ctx, kadm.ElectPreferredReplica, first)
	must(err)
	check(len(elected[topic]) == 1 && elected[topic][0].Err == nil, "the election: %v", elected)
	for await(nodes) != nodes[0] {
		time.Sleep(50 * time.Millisecond)
	}
}

// read reads all partitions by assignment, each from an offset to its end.
func read(ctx context.Context, seeds kgo.Opt, topic string, from kgo.Offset, first, end int64) map[int32][]*kgo.Record {
	assigned := map[int32]kgo.Offset{}
	for partition := range int32(partitions) {
		assigned[partition] = from
	}
	consumer := open(seeds, kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: assigned}))
	defer consumer.Close()
	found := map[int32][]*kgo.Record{}
	for count := int64(0); count < partitions*(end-first); {
		fetches := consumer.PollFetches(ctx)
		must(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) {
			found[record.Partition] = append(found[record.Partition], record)
			count++
		})
	}
	return found
}

func compare(partition int32, found, expected []*kgo.Record) {
	check(len(found) == len(expected), "partition %d: %d records instead of %d", partition, len(found), len(expected))
	for i, record := range found {
		want := expected[i]
		check(record.Offset == int64(i), "partition %d: offset %d instead of %d", partition, record.Offset, i)
		same := bytes.Equal(record.Key, want.Key) && (record.Key == nil) == (want.Key == nil) &&
			bytes.Equal(record.Value, want.Value) && (record.Value == nil) == (want.Value == nil) &&
			record.Timestamp.Equal(want.Timestamp) &&
			slices.EqualFunc(record.Headers, want.Headers, func(a, b kgo.RecordHeader) bool {
				return a.Key == b.Key && bytes.Equal(a.Value, b.Value) && (a.Value == nil) == (b.Value == nil)
			})
		check(same, "partition %d offset %d: %v instead of %v", partition, i, record, want)
	}
}

func open(options ...kgo.Opt) *kgo.Client {
	client, err := kgo.NewClient(options...)
	must(err)
	return client
}

func must(err error) {
	check(err == nil, "%v", err)
}

func check(holds bool, format string, values ...any) {
	if !holds {
		fmt.Printf("FAILED: "+format+"\n", values...)
		os.Exit(1)
	}
}
