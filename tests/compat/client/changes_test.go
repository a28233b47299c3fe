package client

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/leasing"
	"go.etcd.io/etcd/client/v3/mirror"
	"go.etcd.io/etcd/client/v3/ordering"
)

// write puts increasing numbers from 1 until the leader kills are complete. Every watch must report the last number.
func (c *cluster) write(ctx context.Context) (last string) {
	dead := make(chan struct{})
	written := make(chan string)
	go func() {
		defer close(written)
		for n := 1; ctx.Err() == nil; n++ {
			value := strconv.Itoa(n)
			c.until(ctx, func(ctx context.Context) error {
				_, err := c.Put(ctx, "numbers/"+strconv.Itoa(n%10), value)
				return err
			})
			select {
			case <-dead:
				written <- value
				return
			case <-time.After(5 * time.Millisecond):
			}
		}
	}()
	c.killLeaders(ctx)
	close(dead)
	return <-written
}

// follow collects watch events up to a given value.
func follow(t *testing.T, watch clientv3.WatchChan, last string) (seen []string) {
	for answer := range watch {
		if err := answer.Err(); err != nil {
			t.Errorf("watch failed: %v", err)
			return seen
		}
		for _, event := range answer.Events {
			seen = append(seen, fmt.Sprintf("%d: %s=%s", event.Kv.ModRevision, event.Kv.Key, event.Kv.Value))
			if string(event.Kv.Value) == last {
				return seen
			}
		}
	}
	t.Error("watch closed without an error")
	return seen
}

func TestWatchesResumeWithoutGapsOrRepetitions(t *testing.T) {
	ctx, c := start(t)
	now, err := c.Get(ctx, "ready")
	if err != nil {
		t.Fatal(err)
	}
	from := clientv3.WithRev(now.Header.Revision + 1)
	const end = "the end"
	lists := make(chan []string)
	// Watch through all endpoints and through each single member, which is unavailable after it is killed as leader.
	watchers := append([]string{""}, c.endpoints...)
	for _, endpoint := range watchers {
		client := c.connect()
		if endpoint != "" {
			client = c.connect(endpoint)
		}
		watch := client.Watch(ctx, "numbers/", clientv3.WithPrefix(), from)
		go func() { lists <- follow(t, watch, end) }()
	}
	c.write(ctx)
	c.until(ctx, func(ctx context.Context) error {
		_, err := c.Put(ctx, "numbers/", end)
		return err
	})
	history := follow(t, c.Watch(ctx, "numbers/", clientv3.WithPrefix(), from), end)
	for range watchers {
		if list := <-lists; !slices.Equal(list, history) {
			t.Errorf("got %d events, want %d", len(list), len(history))
		}
	}
}

func TestMirrorCopiesAllKeys(t *testing.T) {
	// More keys than one page of the mirror.
	const before = 2500
	ctx, c := start(t)
	for first := 0; first < before; first += 100 {
		var puts []clientv3.Op
		for n := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("numbers/before/%04d", first+n), ""))
		}
		c.until(ctx, func(ctx context.Context) error {
			_, err := c.Txn(ctx).Then(puts...).Commit()
			return err
		})
	}
	copied := map[string]string{}
	syncer := mirror.NewSyncer(c.connect(), "numbers/", 0)
	pages, failures := syncer.SyncBase(ctx)
	for page := range pages {
		for _, kv := range page.Kvs {
			copied[string(kv.Key)] = string(kv.Value)
		}
	}
	if err := <-failures; err != nil || len(copied) != before {
		t.Fatalf("%d keys copied: %v", len(copied), err)
	}
	updates := syncer.SyncUpdates(ctx)
	last := c.write(ctx)
	for update := range updates {
		for _, event := range update.Events {
			copied[string(event.Kv.Key)] = string(event.Kv.Value)
		}
		if slices.ContainsFunc(update.Events, func(event *clientv3.Event) bool { return string(event.Kv.Value) == last }) {
			break
		}
	}
	there, err := c.Get(ctx, "numbers/", clientv3.WithPrefix())
	if err != nil || int(there.Count) != len(copied) {
		t.Fatalf("%d keys, and %d copied: %v", there.Count, len(copied), err)
	}
	for _, kv := range there.Kvs {
		if copied[string(kv.Key)] != string(kv.Value) {
			t.Errorf("%s is %s, and was copied as %s", kv.Key, kv.Value, copied[string(kv.Key)])
		}
	}
}

func TestCacheReturnsNoStaleValues(t *testing.T) {
	ctx, c := start(t)
	reader, stop, err := leasing.NewKV(c.connect(), "leases/")
	if err != nil {
		t.Fatal(err)
	}
	defer stop()
	writer, stop, err := leasing.NewKV(c.connect(), "leases/")
	if err != nil {
		t.Fatal(err)
	}
	defer stop()
	dead := make(chan struct{})
	go func() {
		c.killLeaders(ctx)
		close(dead)
	}()
	for n := 0; ; n++ {
		value := strconv.Itoa(n)
		c.until(ctx, func(ctx context.Context) error {
			_, err := writer.Put(ctx, "cached", value)
			return err
		})
		c.until(ctx, func(ctx context.Context) error {
			answer, err := reader.Get(ctx, "cached")
			if err == nil && string(answer.Kvs[0].Value) != value {
				t.Errorf("%s was written, %s is read", value, answer.Kvs[0].Value)
			}
			return err
		})
		select {
		case <-dead:
			return
		case <-ctx.Done():
			t.Fatal("no end")
		default:
		}
	}
}

func TestOrderedReadsNeverGoBack(t *testing.T) {
	ctx, c := start(t)
	reader := c.connect()
	ordered := ordering.NewKV(reader.KV, ordering.NewOrderViolationSwitchEndpointClosure(reader))
	reading, stop := context.WithCancel(ctx)
	reads := make(chan int)
	go func() {
		count, newest := 0, 0
		for reading.Err() == nil {
			answer, err := ordered.Get(reading, "numbers/1", clientv3.WithSerializable())
			if err != nil || answer.Count == 0 {
				continue
			}
			value, _ := strconv.Atoi(string(answer.Kvs[0].Value))
			if value < newest {
				t.Errorf("%d after %d", value, newest)
			}
			count, newest = count+1, value
		}
		reads <- count
	}()
	c.write(ctx)
	stop()
	if count := <-reads; count == 0 {
		t.Error("nothing was read")
	}
}
