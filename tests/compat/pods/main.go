// Command pods writes and lists large objects as kube-apiserver does, and prints the rate of each phase as JSON.
//
// Each write is a transaction that compares the revision of its key. One watch per endpoint receives all events with their previous
// values. A phase ends when all watches have caught up. A failed request or a wrong value ends the run. With -steps, standard input
// controls the writes, and there are no watches.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	prefix         = "/registry/pods/"
	writers        = 64
	pageKeys       = 500
	lists          = 3
	distinctValues = 4096
	oneClientPuts  = 1500
	timeLimit      = 20 * time.Minute
)

var (
	endpoints = flag.String("endpoints", "", "client URLs, separated by commas")
	objects   = flag.Int("objects", 20000, "number of objects")
	size      = flag.Int("size", 12000, "bytes per object")
	isRandom  = flag.Bool("random", false, "use incompressible values, as with encryption at rest")
	hasSteps  = flag.Bool("steps", false, "read the writes from standard input, see steps.go")
)

// The managed fields of a pod repeat such names.
var fields = strings.Fields(`affinity annotations args capabilities command conditions containerID containerPort containerStatuses dnsPolicy
	env failureThreshold fieldPath hostIP image imageID initialDelaySeconds labels lastProbeTime limits livenessProbe mountPath name
	nodeSelector ownerReferences podIP ports protocol requests restartCount serviceAccountName startTime tolerations volumeMounts`)

// newValue returns an object that LZ4 compresses to about a quarter, or random bytes.
func newValue(random *rand.Rand) string {
	value := make([]byte, 0, *size+1024)
	for len(value) < *size {
		if *isRandom {
			value = append(value, byte(random.Uint32()))
			continue
		}
		for _, field := range fields[random.IntN(len(fields)):] {
			value = fmt.Appendf(value, `"f:%s":{},`, field)
		}
		value = fmt.Appendf(value, `"uid":"%016x%016x%016x%08x",`, random.Uint64(), random.Uint64(), random.Uint64(), random.Uint32())
	}
	return string(value[:*size])
}

type load struct {
	client *clientv3.Client
	values []string
	keys   []string
	// The revision and the index of the value of each key.
	revisions []int64
	current   map[string]*int
	written   int64
	// The number of events that each watch has received.
	events []atomic.Int64
}

func connect(urls ...string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: urls, Logger: zap.NewNop()})
}

func newLoad(ctx context.Context, fail context.CancelCauseFunc) (*load, error) {
	urls := strings.Split(*endpoints, ",")
	client, err := connect(urls...)
	if err != nil {
		return nil, err
	}
	l := &load{client: client, revisions: make([]int64, *objects), current: map[string]*int{}, events: make([]atomic.Int64, len(urls))}
	random := rand.New(rand.NewPCG(1, 2))
	for range distinctValues {
		l.values = append(l.values, newValue(random))
	}
	for number := range *objects {
		key := fmt.Sprintf("%snamespace-%d/pod-%08x-%d", prefix, random.IntN(100), random.Uint32(), number)
		l.keys, l.current[key] = append(l.keys, key), new(int)
	}
	if *hasSteps {
		return l, nil
	}
	first, err := client.Put(ctx, "start", "")
	if err != nil {
		return nil, err
	}
	for at, url := range urls {
		watcher, err := connect(url)
		if err != nil {
			return nil, err
		}
		go func() {
			options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(first.Header.Revision)}
			for response := range watcher.Watch(ctx, prefix, options...) {
				l.events[at].Add(int64(len(response.Events)))
			}
			fail(fmt.Errorf("the watch on %s ended", url))
		}()
	}
	return l, nil
}

func (l *load) put(ctx context.Context, number int) error {
	key, value := l.keys[number], (int(l.written)+number)%len(l.values)
	unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", l.revisions[number])
	response, err := l.client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, l.values[value])).Else(clientv3.OpGet(key)).Commit()
	if err != nil {
		return err
	}
	if !response.Succeeded {
		return fmt.Errorf("%s has an unexpected revision", key)
	}
	l.revisions[number], *l.current[key] = response.Header.Revision, value
	return nil
}

// write changes the first keys and returns their number.
func (l *load) write(ctx context.Context, keys, clients int) (int, error) {
	var next atomic.Int64
	var group sync.WaitGroup
	failures := make([]error, clients)
	for client := range clients {
		group.Go(func() {
			for number := int(next.Add(1)); number <= keys && failures[client] == nil; number = int(next.Add(1)) {
				failures[client] = l.put(ctx, number-1)
			}
		})
	}
	group.Wait()
	if err := errors.Join(failures...); err != nil {
		return 0, err
	}
	l.written += int64(keys)
	for at := range l.events {
		for l.events[at].Load() < l.written && ctx.Err() == nil {
			time.Sleep(time.Millisecond)
		}
	}
	return keys, context.Cause(ctx)
}

// list reads and verifies all objects several times, and returns their number.
func (l *load) list(ctx context.Context) (int, error) {
	count, end := 0, clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix))
	for range lists {
		for start := prefix; start != ""; {
			page, err := l.client.Get(ctx, start, end, clientv3.WithLimit(pageKeys))
			if err != nil {
				return 0, err
			}
			for _, kv := range page.Kvs {
				if value := l.current[string(kv.Key)]; value == nil || l.values[*value] != string(kv.Value) {
					return 0, fmt.Errorf("%s has a wrong value", kv.Key)
				}
			}
			if count, start = count+len(page.Kvs), ""; page.More {
				start = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
			}
		}
	}
	if count != lists**objects {
		return 0, fmt.Errorf("%d lists of %d objects returned %d objects", lists, *objects, count)
	}
	return count, nil
}

func run() error {
	if *hasSteps {
		return runSteps()
	}
	ctx, stop := context.WithTimeout(context.Background(), timeLimit)
	defer stop()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	l, err := newLoad(ctx, fail)
	if err != nil {
		return err
	}
	rates := map[string]float64{}
	for _, phase := range []struct {
		name string
		run  func() (int, error)
	}{
		{"creates_per_s", func() (int, error) { return l.write(ctx, *objects, writers) }},
		{"updates_per_s", func() (int, error) { return l.write(ctx, *objects, writers) }},
		{"listed_per_s", func() (int, error) { return l.list(ctx) }},
		{"one_client_per_s", func() (int, error) { return l.write(ctx, min(*objects, oneClientPuts), 1) }},
	} {
		start := time.Now()
		count, err := phase.run()
		if err != nil {
			return fmt.Errorf("%s: %w", phase.name, err)
		}
		rates[phase.name] = float64(count) / time.Since(start).Seconds()
	}
	return json.NewEncoder(os.Stdout).Encode(rates)
}

func main() {
	flag.Parse()
	if *endpoints == "" || *objects < 1 || *size < 1 || flag.NArg() > 0 {
		flag.Usage()
		os.Exit(2)
	}
	if err := run(); err != nil {
		log.Fatal(err)
	}
}
