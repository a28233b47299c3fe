package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// watch verifies that it receives every revision once and in order. Each revision of the load has exactly one event.
type watch struct {
	revision atomic.Int64
	// Longest time from sending an update to its event, in nanoseconds.
	maxDelay atomic.Int64
	failure  chan error
}

func startWatch(client *clientv3.Client, after int64) *watch {
	w := &watch{failure: make(chan error, 1)}
	w.revision.Store(after)
	go func() { w.failure <- w.receive(client) }()
	return w
}

// receive returns the first violation. It resumes the watch if a member cancels it because it has no leader.
func (w *watch) receive(client *clientv3.Client) error {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(context.Background()))
	defer cancel()
	for ; ; time.Sleep(50 * time.Millisecond) {
		for response := range client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(w.revision.Load()+1)) {
			if response.CompactRevision != 0 {
				return response.Err()
			}
			for _, event := range response.Events {
				if err := w.check(event); err != nil {
					return err
				}
			}
		}
	}
}

func (w *watch) check(event *clientv3.Event) error {
	revision, expected := event.Kv.ModRevision, w.revision.Load()+1
	switch {
	case revision != expected:
		return fmt.Errorf("expected revision %d, received %d", expected, revision)
	case len(event.Kv.Value) < timestampBytes:
		return fmt.Errorf("revision %d has no value", revision)
	case event.IsModify() && (event.PrevKv == nil || event.PrevKv.Version != event.Kv.Version-1):
		return fmt.Errorf("revision %d lacks the previous version", revision)
	}
	w.maxDelay.Store(max(w.maxDelay.Load(), int64(time.Since(sentAt(event.Kv.Value)))))
	w.revision.Store(revision)
	return nil
}

// await waits until the watch has received the revision.
func (w *watch) await(ctx context.Context, revision int64) error {
	for {
		select {
		case err := <-w.failure:
			return err
		case <-ctx.Done():
			return fmt.Errorf("stalled at revision %d of %d", w.revision.Load(), revision)
		case <-time.After(10 * time.Millisecond):
			if w.revision.Load() >= revision {
				return nil
			}
		}
	}
}
