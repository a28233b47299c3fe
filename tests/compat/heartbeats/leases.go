package main

import (
	"context"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const leaseTTLSeconds = 10

// lease is an etcd lease with keep-alives, as a lock holder uses it.
type lease struct {
	id clientv3.LeaseID
	// The client stops the keep-alives if the lease has expired or if no renewal succeeded within the TTL.
	abandoned atomic.Bool
}

func holdLeases(ctx context.Context, clients []*clientv3.Client, count int) ([]*lease, error) {
	held := make([]*lease, count)
	for i := range held {
		client := clients[i%len(clients)]
		grant, err := client.Grant(ctx, leaseTTLSeconds)
		if err != nil {
			return nil, err
		}
		responses, err := client.KeepAlive(context.Background(), grant.ID)
		if err != nil {
			return nil, err
		}
		held[i] = &lease{id: grant.ID}
		go func() {
			for range responses {
			}
			held[i].abandoned.Store(true)
		}()
	}
	return held, nil
}

// countLost returns the number of leases that the client abandoned or that expired on the server.
func countLost(ctx context.Context, client *clientv3.Client, held []*lease) (lost int, err error) {
	for _, lease := range held {
		response, err := retry(ctx, func() (*clientv3.LeaseTimeToLiveResponse, error) { return client.TimeToLive(ctx, lease.id) })
		if err != nil {
			return 0, err
		}
		if response.TTL < 0 || lease.abandoned.Load() {
			lost++
		}
	}
	return lost, nil
}
