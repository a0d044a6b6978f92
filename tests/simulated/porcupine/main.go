// Checks with Porcupine that each partition of a history behaves as one linearizable, append-only log.
//
//	kauri-sim history 7 --json | go -C tests/simulated/porcupine run .
//
// It shares no code with the simulator's checks. Exit code 0: linearizable. 1: not. 2: bad input, or out of time.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// The offset of a record that is nowhere in the log, as far as the history shows.
const nowhere = -1

type send struct {
	value, offset int64
	call, done    int64
	// "ok", "fail" or "info".
	result string
}

// The operations of the model. Its state is the length of the log: each record has only one possible offset, so the
// length determines the contents.
type (
	appendAt  int64
	endOffset int64
	// Pairs of offset and value.
	poll [][2]int64
)

type partition struct {
	sends []*send
	reads []porcupine.Operation
}

type entry struct {
	Time    int64
	Type, F string
	Process any
	Value   json.RawMessage
}

// Decodes a JSON array whose elements have different types.
func tuple(array json.RawMessage, elements ...any) error {
	return json.Unmarshal(array, &elements)
}

func read(input io.Reader) (map[int]*partition, error) {
	partitions := map[int]*partition{}
	of := func(key int) *partition {
		if partitions[key] == nil {
			partitions[key] = &partition{}
		}
		return partitions[key]
	}
	invoked := map[any]int64{}
	for decoder := json.NewDecoder(input); decoder.More(); {
		var e entry
		if err := decoder.Decode(&e); err != nil {
			return nil, err
		}
		call := invoked[e.Process]
		addRead := func(key int, operation any) {
			of(key).reads = append(of(key).reads, porcupine.Operation{Input: operation, Call: call, Return: e.Time})
		}
		var key int
		var name string
		var step json.RawMessage
		var err error
		switch {
		case e.Type == "invoke":
			invoked[e.Process] = e.Time
		case e.F == "send":
			s := &send{offset: nowhere, call: call, done: e.Time, result: e.Type}
			var record json.RawMessage
			err = errors.Join(tuple(e.Value, &step), tuple(step, &name, &key, &record))
			if e.Type == "ok" {
				err = errors.Join(err, tuple(record, &s.offset, &s.value))
			} else {
				err = errors.Join(err, json.Unmarshal(record, &s.value))
			}
			of(key).sends = append(of(key).sends, s)
		case e.F == "poll" && e.Type == "ok":
			var polled map[int]poll
			err = errors.Join(tuple(e.Value, &step), tuple(step, &name, &polled))
			for key, records := range polled {
				addRead(key, records)
			}
		case e.F == "end-offset" && e.Type == "ok":
			var end endOffset
			err = tuple(e.Value, &key, &end)
			addRead(key, end)
		}
		if err != nil {
			return nil, fmt.Errorf("%s at %d: %w", e.F, e.Time, err)
		}
	}
	if len(partitions) == 0 {
		return nil, errors.New("the history has no operations")
	}
	return partitions, nil
}

// Decides where the sends with unknown results took effect, because Porcupine would try all their orders. A record that
// was polled is at that offset. The others fill the offsets that nobody saw, oldest first, which fits whenever any
// choice does. The rest never took effect.
func (p *partition) placeUnknown() {
	polled, seen, end := map[int64]int64{}, map[int64]bool{}, int64(0)
	see := func(offset int64) { seen[offset], end = true, max(end, offset+1) }
	for _, read := range p.reads {
		switch read := read.Input.(type) {
		case endOffset:
			end = max(end, int64(read))
		case poll:
			for _, record := range read {
				polled[record[1]] = record[0]
				see(record[0])
			}
		}
	}
	for _, s := range p.sends {
		if s.result == "ok" {
			see(s.offset)
		}
	}
	slices.SortStableFunc(p.sends, func(a, b *send) int { return int(a.call - b.call) })
	free := int64(0)
	for _, s := range p.sends {
		if s.result != "info" {
			continue
		}
		s.done = math.MaxInt64
		for seen[free] {
			free++
		}
		if offset, ok := polled[s.value]; ok {
			s.offset = offset
		} else if free < end {
			s.offset = free
			free++
		}
	}
}

func (p *partition) check() (porcupine.CheckResult, string) {
	p.placeUnknown()
	operations, offsets, unknown, stored := slices.Clone(p.reads), map[int64]int64{}, 0, 0
	for _, s := range p.sends {
		if s.result == "info" {
			unknown++
		}
		if s.offset == nowhere {
			continue
		}
		if s.result == "info" {
			stored++
		}
		offsets[s.value] = s.offset
		operations = append(operations, porcupine.Operation{Input: appendAt(s.offset), Call: s.call, Return: s.done})
	}
	model := porcupine.Model{
		Init: func() any { return int64(0) },
		Step: func(state, operation, _ any) (bool, any) {
			length := state.(int64)
			switch operation := operation.(type) {
			case appendAt:
				return int64(operation) == length, length + 1
			case endOffset:
				return int64(operation) == length, length
			default:
				// A poll may lag, but all its records are in the log.
				return !slices.ContainsFunc(operation.(poll), func(record [2]int64) bool {
					offset, ok := offsets[record[1]]
					return !ok || offset != record[0] || offset >= length
				}), length
			}
		},
	}
	counts := fmt.Sprintf("%d sends (%d unknown, of which %d stored), %d reads", len(p.sends), unknown, stored, len(p.reads))
	return porcupine.CheckOperationsTimeout(model, operations, time.Minute), counts
}

func main() {
	partitions, err := read(os.Stdin)
	if err != nil {
		fmt.Fprintf(os.Stderr, "expected the output of `kauri-sim history --json`: %v\n", err)
		os.Exit(2)
	}
	verdicts := map[porcupine.CheckResult]string{
		porcupine.Ok: "linearizable", porcupine.Illegal: "NOT linearizable", porcupine.Unknown: "undecided after a minute",
	}
	results := map[porcupine.CheckResult]bool{}
	for _, key := range slices.Sorted(maps.Keys(partitions)) {
		result, counts := partitions[key].check()
		fmt.Printf("partition %d: %s: %s\n", key, counts, verdicts[result])
		results[result] = true
	}
	if results[porcupine.Illegal] {
		os.Exit(1)
	} else if results[porcupine.Unknown] {
		os.Exit(2)
	}
}
