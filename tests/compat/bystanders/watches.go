package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const idleKey = "idle"

var errWatchEnded = errors.New("the watch has ended")

// watchWrites starts a watch that must deliver each acknowledged write, in the order of the revisions.
func (t *trial) watchWrites(client *clientv3.Client) {
	responses := client.Watch(context.Background(), writesPrefix, clientv3.WithPrefix())
	var seen keySet
	ended := make(chan error, 1)
	go func() {
		var revision int64
		var err error
		for response := range responses {
			err = response.Err()
			for _, event := range response.Events {
				if event.Kv.ModRevision <= revision {
					ended <- fmt.Errorf("%w: revision %d follows %d", errWrongResult, event.Kv.ModRevision, revision)
					return
				}
				revision = event.Kv.ModRevision
				seen.add(string(event.Kv.Key))
			}
		}
		ended <- cmp.Or(err, errWatchEnded)
	}()
	check := func(ctx context.Context) error {
		for _, key := range t.written.list() {
			for !seen.has(key) && len(ended) == 0 {
				if !sleep(ctx, 50*time.Millisecond) {
					return fmt.Errorf("the event of %s is missing", key)
				}
			}
		}
		if len(ended) > 0 {
			return <-ended
		}
		return nil
	}
	t.checks = append(t.checks, func(ctx context.Context) { t.report.holding("busy watches", check(ctx)) })
}

// watchIdleKey starts watches whose only event follows the trial. A compaction ends them if they resume from an old revision.
func (t *trial) watchIdleKey(setup context.Context, client *clientv3.Client, count int) {
	// Watch blocks until the server responds. The timeout of the setup ends that wait, but not the created watches.
	watching, cancel := context.WithCancel(context.Background())
	defer context.AfterFunc(setup, cancel)()
	var watches []clientv3.WatchChan
	for range count {
		watches = append(watches, client.Watch(watching, idleKey))
	}
	t.checks = append(t.checks, func(ctx context.Context) {
		unwritten := put(ctx, client, idleKey, "")
		for _, watch := range watches {
			t.report.holding("idle watches", cmp.Or(unwritten, awaitEvent(ctx, watch)))
		}
	})
}

func awaitEvent(ctx context.Context, watch clientv3.WatchChan) error {
	for {
		select {
		case response := <-watch:
			if len(response.Events) > 0 {
				return nil
			}
			if !response.IsProgressNotify() {
				return cmp.Or(response.Err(), errWatchEnded)
			}
		case <-ctx.Done():
			return errors.New("the event is missing")
		}
	}
}

// awaitLock queues for a lock that is held during the whole trial. The waiter must get it afterwards.
func (t *trial) awaitLock(ctx context.Context, client *clientv3.Client, name string) error {
	var mutexes [2]*concurrency.Mutex
	for i := range mutexes {
		session, err := concurrency.NewSession(client, concurrency.WithTTL(120))
		if err != nil {
			return err
		}
		mutexes[i] = concurrency.NewMutex(session, name)
	}
	holder, waiter := mutexes[0], mutexes[1]
	if err := holder.Lock(ctx); err != nil {
		return err
	}
	acquired := make(chan error, 1)
	go func() { acquired <- waiter.Lock(context.Background()) }()
	check := func(ctx context.Context) error {
		if len(acquired) > 0 {
			return cmp.Or(<-acquired, fmt.Errorf("%w: the lock had two holders", errWrongResult))
		}
		if _, err := retry(ctx, func(ctx context.Context) (any, error) { return nil, holder.Unlock(ctx) }); err != nil {
			return err
		}
		select {
		case err := <-acquired:
			return err
		case <-ctx.Done():
			return errors.New("the waiter did not get the released lock")
		}
	}
	t.checks = append(t.checks, func(ctx context.Context) { t.report.holding("lock waiters", check(ctx)) })
	return nil
}
