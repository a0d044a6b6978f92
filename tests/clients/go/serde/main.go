// Encodes and decodes records with franz-go's registry client. tests/system/schemas/test_serializers.py has the protocol.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"

	"github.com/bufbuild/protocompile"
	"github.com/hamba/avro/v2"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
)

type file struct{ Name, Text string }

type request struct {
	Action, Topic string
	Format        sr.SchemaType
	Files         []file
	Indexes       []int
	Value         json.RawMessage
	Record        []byte
}

var (
	ctx      = context.Background()
	header   sr.ConfluentHeader
	registry = must(sr.NewClient(sr.URLs(os.Args[1])))
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// Both parsers return the last file.
func parseAvro(files []file) (schema avro.Schema) {
	var names avro.SchemaCache
	for _, it := range files {
		schema = must(avro.ParseWithCache(it.Text, "", &names))
	}
	return schema
}

func parseProtobuf(files []file) protoreflect.FileDescriptor {
	texts := map[string]string{}
	for _, it := range files {
		texts[it.Name] = it.Text
	}
	sources := protocompile.SourceResolver{Accessor: protocompile.SourceAccessorFromMap(texts)}
	compiler := protocompile.Compiler{Resolver: protocompile.WithStandardImports(&sources)}
	return must(compiler.Compile(ctx, files[len(files)-1].Name))[0]
}

func newMessage(files []file, indexes []int) proto.Message {
	descriptor := parseProtobuf(files).Messages().Get(indexes[0])
	for _, index := range indexes[1:] {
		descriptor = descriptor.Messages().Get(index)
	}
	return dynamicpb.NewMessage(descriptor)
}

func write(it request) []byte {
	used := must(registry.CreateSchema(ctx, it.Topic+"-money", sr.Schema{Type: it.Format, Schema: it.Files[0].Text}))
	references := []sr.SchemaReference{{Name: it.Files[0].Name, Subject: used.Subject, Version: used.Version}}
	own := must(registry.CreateSchema(ctx, it.Topic+"-value", sr.Schema{Type: it.Format, Schema: it.Files[1].Text, References: references}))
	payload := it.Value
	switch it.Format {
	case sr.TypeAvro:
		var order struct {
			ID    int64             `avro:"id"`
			Tags  map[string]string `avro:"tags"`
			Note  *string           `avro:"note"`
			Price struct {
				Cents int `avro:"cents"`
			} `avro:"price"`
		}
		check(json.Unmarshal(it.Value, &order))
		payload = must(avro.Marshal(parseAvro(it.Files), order))
	case sr.TypeProtobuf:
		message := newMessage(it.Files, it.Indexes)
		check(protojson.Unmarshal(it.Value, message))
		payload = must(proto.Marshal(message))
	}
	return append(must(header.AppendEncode(nil, own.ID, it.Indexes)), payload...)
}

func read(record []byte) (value any) {
	id, payload, err := header.DecodeID(record)
	check(err)
	schema, files := must(registry.SchemaByID(ctx, id)), []file{}
	for _, it := range schema.References {
		files = append(files, file{it.Name, must(registry.SchemaTextByVersion(ctx, it.Subject, it.Version))})
	}
	files = append(files, file{"own", schema.Schema})
	switch schema.Type {
	case sr.TypeAvro:
		check(avro.Unmarshal(parseAvro(files), payload, &value))
		return value
	case sr.TypeProtobuf:
		indexes, rest, err := header.DecodeIndex(payload, 64)
		check(err)
		message := newMessage(files, indexes)
		check(proto.Unmarshal(rest, message))
		payload = must(protojson.Marshal(message))
	}
	return json.RawMessage(payload)
}

func respond(it request) (response any) {
	defer func() {
		if err := recover(); err != nil {
			response = map[string]string{"error": fmt.Sprint(err)}
		}
	}()
	switch it.Action {
	case "write":
		return write(it)
	case "compile":
		return must(proto.Marshal(protodesc.ToFileDescriptorProto(parseProtobuf(it.Files))))
	}
	return read(it.Record)
}

func main() {
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var it request
		check(input.Decode(&it))
		fmt.Printf("%s\n", must(json.Marshal(respond(it))))
	}
}
