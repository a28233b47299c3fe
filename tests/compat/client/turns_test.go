package client

import (
	"context"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// sessionSeconds exceeds the duration of an election.
const sessionSeconds = 20

func (c *cluster) session(ctx context.Context) *concurrency.Session {
	client := c.connect()
	var session *concurrency.Session
	c.until(ctx, func(context.Context) (err error) {
		session, err = concurrency.NewSession(client, concurrency.WithTTL(sessionSeconds), concurrency.WithContext(ctx))
		return err
	})
	if session == nil {
		c.t.FailNow()
	}
	return session
}

func TestASessionOutlivesTheLeader(t *testing.T) {
	ctx, c := start(t)
	session := c.session(ctx)
	c.until(ctx, func(ctx context.Context) error {
		_, err := c.Put(ctx, "held", "", clientv3.WithLease(session.Lease()))
		return err
	})
	c.killLeaders(ctx)
	select {
	case <-session.Done():
		t.Error("the session expired")
	case <-time.After(sessionSeconds * time.Second):
	}
	if held, err := c.Get(ctx, "held"); err != nil || held.Count != 1 {
		t.Errorf("the session key must exist: %v, %v", held, err)
	}
}

func TestALockIsHeldByOneAtATime(t *testing.T) {
	const workers, rounds = 5, 10
	ctx, c := start(t)
	var running sync.WaitGroup
	for range workers {
		session := c.session(ctx)
		running.Go(func() {
			mutex := concurrency.NewMutex(session, "lock")
			for range rounds {
				c.until(ctx, mutex.Lock)
				c.count(ctx, mutex)
				c.until(ctx, mutex.Unlock)
				time.Sleep(50 * time.Millisecond)
			}
		})
	}
	c.killLeaders(ctx)
	running.Wait()
	if count := c.counted(ctx); count != workers*rounds {
		t.Errorf("counted to %d, not %d", count, workers*rounds)
	}
}

func (c *cluster) counted(ctx context.Context) (count int) {
	c.until(ctx, func(ctx context.Context) error {
		answer, err := c.Get(ctx, "count")
		if err == nil && answer.Count > 0 {
			count, err = strconv.Atoi(string(answer.Kvs[0].Value))
		}
		return err
	})
	return count
}

// count increments a key with a read and a write, protected only by the lock.
func (c *cluster) count(ctx context.Context, mutex *concurrency.Mutex) {
	next := strconv.Itoa(c.counted(ctx) + 1)
	c.until(ctx, func(ctx context.Context) error {
		answer, err := c.Txn(ctx).If(mutex.IsOwner()).Then(clientv3.OpPut("count", next)).Commit()
		if err == nil && !answer.Succeeded {
			c.t.Error("the lock was lost")
		}
		return err
	})
}

func TestAnElectionHasOneWinnerAtATime(t *testing.T) {
	const candidates, rounds = 3, 10
	ctx, c := start(t)
	var winners, won atomic.Int32
	var running sync.WaitGroup
	for candidate := range candidates {
		session := c.session(ctx)
		running.Go(func() {
			// Closing the session also gives up leadership if Resign failed.
			defer func() { _ = session.Close() }()
			election := concurrency.NewElection(session, "election")
			for range rounds {
				c.until(ctx, func(ctx context.Context) error { return election.Campaign(ctx, strconv.Itoa(candidate)) })
				if winners.Add(1) != 1 {
					t.Error("two concurrent winners")
				}
				won.Add(1)
				c.until(ctx, func(ctx context.Context) error { return election.Proclaim(ctx, strconv.Itoa(candidate)+" again") })
				winners.Add(-1)
				c.until(ctx, election.Resign)
			}
		})
	}
	observing, stop := context.WithCancel(ctx)
	observed := make(chan int)
	go func() {
		seen := 0
		for range concurrency.NewElection(c.session(ctx), "election").Observe(observing) {
			seen++
		}
		observed <- seen
	}()
	c.killLeaders(ctx)
	running.Wait()
	stop()
	if seen := <-observed; won.Load() != candidates*rounds || seen == 0 {
		t.Errorf("%d of %d elections were won, and %d winners seen", won.Load(), candidates*rounds, seen)
	}
}
