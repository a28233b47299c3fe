package client

import (
	"context"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The client resumes a watch after the last revision that it has received.
func TestIdleWatchSurvivesARestartAfterACompaction(t *testing.T) {
	ctx, c := startWith(t, 1)
	watch := c.Watch(ctx, "idle")
	must(c.Put(ctx, "other", ""))
	must(c.Compact(ctx, must(c.Put(ctx, "other", "")).Header.Revision))
	c.restart(ctx, 0)
	c.until(ctx, func(ctx context.Context) error {
		_, err := c.Put(ctx, "idle", "after")
		return err
	})
	expectValue(t, watch, "after")
}

// restart stops a member gracefully, and waits for its next process.
func (c *cluster) restart(ctx context.Context, place int) {
	before := c.signal(place, syscall.SIGTERM)
	for now := before; (now == 0 || now == before) && ctx.Err() == nil; now = c.process(place) {
		time.Sleep(10 * time.Millisecond)
	}
}

// A rolling restart: each member restarts as soon as the previous member is serving.
func TestNoPutFailsDuringARollingRestart(t *testing.T) {
	const rounds, writers = 7, 4
	ctx, c := start(t)
	var running sync.WaitGroup
	var puts atomic.Int64
	var over atomic.Bool
	for writer := range writers {
		running.Go(func() {
			for number := 0; !over.Load(); number++ {
				if _, err := c.Put(ctx, "put/"+strconv.Itoa(writer)+"/"+strconv.Itoa(number), ""); err != nil {
					t.Errorf("put %d of writer %d: %v", number, writer, err)
				} else {
					puts.Add(1)
				}
			}
		})
	}
	for restart := range rounds * members {
		place := restart % members
		c.restart(ctx, place)
		member := c.connect(c.endpoints[place])
		c.until(ctx, func(ctx context.Context) error {
			_, err := member.Get(ctx, "ready")
			return err
		})
	}
	over.Store(true)
	running.Wait()
	all, err := c.Get(ctx, "put/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil || all.Count < puts.Load() {
		t.Errorf("%d puts were acknowledged, got %v, %v", puts.Load(), all, err)
	}
}
