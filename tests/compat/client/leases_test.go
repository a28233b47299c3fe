package client

import (
	"context"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The client repeats every pending keep-alive twice per second, so an election queues tens of thousands of small messages.
func TestManyLeasesOutliveTheLeader(t *testing.T) {
	const workers, leasesPerWorker, ttl = 100, 100, 30
	ctx, c := start(t)
	leader, _ := c.leader(ctx)
	follower := c.connect(c.endpoints[(leader+1)%members])
	// The client drops a lease whose first keep-alive takes longer than this timeout.
	lessor := clientv3.NewLeaseFromLeaseClient(clientv3.RetryLeaseClient(follower), follower, ttl*time.Second)
	defer lessor.Close()
	var lost atomic.Int64
	var granting sync.WaitGroup
	keep := func(attempt context.Context) error {
		lease, err := lessor.Grant(attempt, ttl)
		if err != nil {
			return err
		}
		renewals, err := lessor.KeepAlive(ctx, lease.ID)
		go func() {
			for range renewals {
			}
			lost.Add(1)
		}()
		return err
	}
	for range workers {
		granting.Go(func() {
			for range leasesPerWorker {
				c.until(ctx, keep)
			}
		})
	}
	granting.Wait()
	// Kill the leader shortly before the next renewals are due.
	time.Sleep((ttl/3 - 2) * time.Second)
	c.signal(leader, syscall.SIGKILL)
	time.Sleep((ttl + 10) * time.Second)
	if count := lost.Load(); count > 0 {
		t.Errorf("%d of %d leases were lost", count, workers*leasesPerWorker)
	}
}
