// Command aged measures one member whose keys were written in random order, overwritten and compacted. It prints the results as JSON.
//
// A failed request or a wrong value ends the run. With -cycles, it only repeats the overwrites and the compaction, and reports the size
// of the store.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	prefix        = "/aged/"
	maxTxnPuts    = 100
	maxTxnBytes   = 500_000
	gets          = 30_000
	puts          = 20_000
	shortLists    = 2_000
	shortListKeys = 50
	pageKeys      = 500
	bystanderPuts = 100
	timeLimit     = 2 * time.Hour
)

var (
	endpoint = flag.String("endpoint", "", "client URL of the member")
	pid      = flag.Int("pid", 0, "its process")
	dataDir  = flag.String("data-dir", "", "its data directory")
	keys     = flag.Int("keys", 200_000, "number of keys")
	size     = flag.Int("size", 1000, "bytes per value, of which half are random")
	cycles   = flag.Int("cycles", 0, "number of times that all keys are overwritten and compacted")
)

type load struct {
	ctx     context.Context
	client  *clientv3.Client
	member  member
	results map[string]float64
	// The part of the current phase that only showed its end.
	idled time.Duration
}

func keyOf(number int) string { return fmt.Sprintf("%s%09d", prefix, number) }

// newValue returns a value that begins with its key.
func newValue(key string) string {
	value := make([]byte, *size)
	var word uint64
	for at := *size / 2; at < *size; at++ {
		if word == 0 {
			word = rand.Uint64()
		}
		value[at], word = byte(word), word>>8
	}
	copy(value, key)
	return string(value)
}

// concurrently makes the requests 0 to count-1 with that many clients.
func concurrently(count, clients int, request func(int) error) error {
	var next atomic.Int64
	var group sync.WaitGroup
	failures := make([]error, clients)
	for client := range clients {
		group.Go(func() {
			for number := int(next.Add(1)); number <= count && failures[client] == nil; number = int(next.Add(1)) {
				failures[client] = request(number - 1)
			}
		})
	}
	group.Wait()
	return errors.Join(failures...)
}

func (l *load) writeAll() error {
	txns := slices.Collect(slices.Chunk(rand.Perm(*keys), max(1, min(maxTxnPuts, maxTxnBytes / *size))))
	return concurrently(len(txns), 4, func(at int) error {
		var operations []clientv3.Op
		for _, number := range txns[at] {
			key := keyOf(number)
			operations = append(operations, clientv3.OpPut(key, newValue(key)))
		}
		_, err := l.client.Txn(l.ctx).Then(operations...).Commit()
		return err
	})
}

// put overwrites a random key, and returns the new revision.
func (l *load) put() (int64, error) {
	key := keyOf(rand.IntN(*keys))
	response, err := l.client.Put(l.ctx, key, newValue(key))
	if err != nil {
		return 0, err
	}
	return response.Header.Revision, nil
}

// compact measures the first puts of a bystander. Both servers delete the history after their response, so it ends with an idle member.
func (l *load) compact() error {
	revision, err := l.put()
	if err != nil {
		return err
	}
	if _, err := l.client.Compact(l.ctx, revision); err != nil {
		return err
	}
	var slowest time.Duration
	for range bystanderPuts {
		began := time.Now()
		if _, err := l.put(); err != nil {
			return err
		}
		slowest = max(slowest, time.Since(began))
		time.Sleep(5 * time.Millisecond)
	}
	l.results["slowest_put_ms"] = slowest.Seconds() * 1000
	l.idled = idleTime
	return l.member.waitUntilIdle(l.ctx)
}

// read checks consecutive keys. A list has an exact end, because etcd would count all later keys.
func (l *load) read(first, count int) error {
	var options []clientv3.OpOption
	if count > 1 {
		options = append(options, clientv3.WithRange(keyOf(first+count)))
	}
	response, err := l.client.Get(l.ctx, keyOf(first), options...)
	if err != nil {
		return err
	}
	if len(response.Kvs) != count {
		return fmt.Errorf("%d of %d keys from %s", len(response.Kvs), count, keyOf(first))
	}
	for at, kv := range response.Kvs {
		key := keyOf(first + at)
		if len(kv.Value) != *size || string(kv.Value[:len(key)]) != key {
			return fmt.Errorf("%s has a wrong value", key)
		}
	}
	return nil
}

// watchPuts receives the events of the random puts after a revision, with their previous values.
func (l *load) watchPuts(after int64) error {
	events := 0
	for response := range l.client.Watch(l.ctx, prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(after+1)) {
		for _, event := range response.Events {
			if event.PrevKv == nil || !bytes.HasPrefix(event.PrevKv.Value, event.Kv.Key) {
				return fmt.Errorf("the event of %s has a wrong previous value", event.Kv.Key)
			}
		}
		if events += len(response.Events); events >= puts {
			return nil
		}
	}
	return fmt.Errorf("the watch ended after %d events", events)
}

// measure records the rate of a phase, and the CPU time and the disk writes of the member.
func (l *load) measure(name string, count int, phase func() error) {
	began, cpu, written := time.Now(), l.member.cpuTime(), l.member.writtenBytes()
	if err := phase(); err != nil {
		log.Fatalf("%s: %v", name, err)
	}
	l.results[name+"_per_s"] = float64(count) / (time.Since(began) - l.idled).Seconds()
	l.idled = 0
	l.results[name+"_cpu_us"] = float64((l.member.cpuTime() - cpu).Microseconds()) / float64(count)
	l.results[name+"_written_mb"] = float64(l.member.writtenBytes()-written) / 1e6
}

func (l *load) age() {
	l.measure("overwrites", *keys, l.writeAll)
	l.measure("compacted", *keys, l.compact)
}

func (l *load) useAgedKeys() {
	l.measure("gets", gets, func() error {
		return concurrently(gets, 64, func(int) error { return l.read(rand.IntN(*keys), 1) })
	})
	revision, err := l.put()
	if err != nil {
		log.Fatal(err)
	}
	l.measure("puts", puts, func() error {
		return concurrently(puts, 64, func(int) error {
			_, err := l.put()
			return err
		})
	})
	l.measure("lists", shortLists, func() error {
		return concurrently(shortLists, 8, func(int) error { return l.read(rand.IntN(*keys-shortListKeys), shortListKeys) })
	})
	pages := *keys / pageKeys
	l.measure("listed", pages*pageKeys, func() error {
		return concurrently(pages, 1, func(page int) error { return l.read(page*pageKeys, pageKeys) })
	})
	l.measure("events", puts, func() error { return l.watchPuts(revision) })
}

func main() {
	flag.Parse()
	if *keys < pageKeys || *size < 2*len(keyOf(0)) {
		log.Fatalf("use at least %d keys with %d bytes", pageKeys, 2*len(keyOf(0)))
	}
	// The generator shares the cores with the member, so it collects its garbage rarely.
	debug.SetGCPercent(1000)
	ctx, cancel := context.WithTimeout(context.Background(), timeLimit)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{*endpoint}, Logger: zap.NewNop()})
	if err != nil {
		log.Fatal(err)
	}
	l := &load{ctx: ctx, client: client, member: member{pid: *pid, dataDir: *dataDir}, results: map[string]float64{}}
	l.measure("loads", *keys, l.writeAll)
	for cycle := range *cycles {
		l.age()
		l.results[fmt.Sprintf("store_mb_%03d", cycle+1)] = float64(l.member.storeBytes()) / 1e6
	}
	if *cycles == 0 {
		l.age()
		l.useAgedKeys()
	}
	l.results["store_mb"] = float64(l.member.storeBytes()) / 1e6
	l.results["disk_mb"] = float64(l.member.diskBytes()) / 1e6
	if err := json.NewEncoder(os.Stdout).Encode(l.results); err != nil {
		log.Fatal(err)
	}
}
