package main

import (
	"errors"
	"slices"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestFailedUpdatesCountAsSlowAndDoNotEndAGap(t *testing.T) {
	const ms = time.Millisecond
	r := summarize([]sample{{0, 50 * ms, nil}, {60 * ms, 500 * ms, errors.New("timeout")}, {900 * ms, 1000 * ms, nil}}, 3*time.Second)
	if r.Updates != 3 || r.Failures != 1 || r.Slow != 1 || r.P50Ms != 100 || r.MaxMs != 440 {
		t.Errorf("report: %+v", r)
	}
	if !slices.Equal(r.Gaps, []gap{{1, 2}, {0.05, 0.95}, {0, 0.05}}) {
		t.Errorf("gaps: %v", r.Gaps)
	}
	if !slices.Equal(r.Buckets, []bucket{{0, 440, 440}, {0.9, 100, 100}}) {
		t.Errorf("buckets: %v", r.Buckets)
	}
}

func TestWatchAcceptsOnlyTheNextRevisionWithItsPreviousVersion(t *testing.T) {
	for _, c := range []struct {
		revision int64
		previous *mvccpb.KeyValue
		valid    bool
	}{
		{6, &mvccpb.KeyValue{Version: 2}, true},
		{5, &mvccpb.KeyValue{Version: 2}, false},
		{7, &mvccpb.KeyValue{Version: 2}, false},
		{6, &mvccpb.KeyValue{Version: 1}, false},
		{6, nil, false},
	} {
		var w watch
		w.revision.Store(5)
		current := &mvccpb.KeyValue{CreateRevision: 2, ModRevision: c.revision, Version: 3, Value: []byte((&object{size: 600}).value())}
		if err := w.check(&clientv3.Event{Kv: current, PrevKv: c.previous}); (err == nil) != c.valid {
			t.Errorf("revision %d with previous version %v: %v", c.revision, c.previous, err)
		}
	}
}
