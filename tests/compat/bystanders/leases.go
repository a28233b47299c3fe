package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	leasesPerTTL = 10
	inTurnTTL    = 10
)

var errExpired = errors.New("the lease has expired")

func keyOf(lease clientv3.LeaseID) string {
	return fmt.Sprint("lease/", lease)
}

// grant returns leases that have one key each.
func grant(ctx context.Context, client *clientv3.Client, count int, ttl int64) ([]clientv3.LeaseID, error) {
	leases, errs := make([]clientv3.LeaseID, count), make([]error, count)
	var grants sync.WaitGroup
	for i := range count {
		grants.Go(func() {
			response, err := retry(ctx, func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) { return client.Grant(ctx, ttl) })
			if err == nil {
				leases[i] = response.ID
				err = put(ctx, client, keyOf(response.ID), "", clientv3.WithLease(response.ID))
			}
			errs[i] = err
		})
	}
	grants.Wait()
	return leases, errors.Join(errs...)
}

func checkLease(ctx context.Context, client *clientv3.Client, lease clientv3.LeaseID) error {
	response, err := retry(ctx, func(ctx context.Context) (*clientv3.GetResponse, error) { return client.Get(ctx, keyOf(lease)) })
	if err == nil && len(response.Kvs) == 0 {
		return errExpired
	}
	return err
}

// keepAlive renews a lease on the shared stream of the client. The channel is closed if the client gives up.
func keepAlive(client *clientv3.Client, lease clientv3.LeaseID) (<-chan struct{}, error) {
	responses, err := client.KeepAlive(context.Background(), lease)
	if err != nil {
		return nil, err
	}
	ended := make(chan struct{})
	go func() {
		for range responses {
		}
		close(ended)
	}()
	return ended, nil
}

// holdOnStream keeps leases with different TTLs alive on one stream.
func (t *trial) holdOnStream(ctx context.Context, client *clientv3.Client) error {
	for _, ttl := range t.StreamTTLs {
		leases, err := grant(ctx, client, leasesPerTTL, ttl)
		if err != nil {
			return err
		}
		for _, lease := range leases {
			ended, err := keepAlive(client, lease)
			if err != nil {
				return err
			}
			t.checks = append(t.checks, func(ctx context.Context) {
				err := checkLease(ctx, client, lease)
				select {
				case <-ended:
					err = errors.New("the client got no renewal within the TTL")
				default:
				}
				t.report.holding(fmt.Sprintf("leases of %d s on a stream", ttl), err)
			})
		}
	}
	return nil
}

// grantLeases adds new leases to the stream of the client. They outlast the trial, so only their grants are counted.
func (t *trial) grantLeases(client *clientv3.Client) {
	t.every(2*time.Second, "grants", func(ctx context.Context) error {
		response, err := client.Grant(ctx, 120)
		if err == nil {
			_, err = keepAlive(client, response.ID)
		}
		return err
	})
}

// holdInTurn renews leases one after another, in one round per third of their TTL.
func (t *trial) holdInTurn(ctx context.Context, client *clientv3.Client) error {
	leases, err := grant(ctx, client, t.LeasesInTurn, inTurnTTL)
	if err != nil {
		return err
	}
	go func() {
		renewer := renewer{client: pb.NewLeaseClient(client.ActiveConnection())}
		for {
			begun := time.Now()
			for _, lease := range leases {
				for renewer.renew(lease) != nil {
					time.Sleep(retryPause)
				}
			}
			log.Printf("a round of %d renewals took %.1f s, first member %s", len(leases), time.Since(begun).Seconds(), client.Endpoints()[0])
			time.Sleep(inTurnTTL*time.Second/3 - time.Since(begun))
		}
	}()
	for _, lease := range leases {
		t.checks = append(t.checks, func(ctx context.Context) { t.report.holding("leases renewed in turn", checkLease(ctx, client, lease)) })
	}
	return nil
}

// renewer reuses its stream. KeepAliveOnce would open a stream and log in for each renewal.
type renewer struct {
	client pb.LeaseClient
	stream pb.Lease_LeaseKeepAliveClient
	cancel context.CancelFunc
}

// renew waits for the response. An expired lease is no error.
func (r *renewer) renew(lease clientv3.LeaseID) (err error) {
	ctx := context.Background()
	if r.stream == nil {
		ctx, r.cancel = context.WithCancel(ctx)
	}
	timeout := time.AfterFunc(requestTimeout, r.cancel)
	defer func() {
		if !timeout.Stop() || err != nil {
			r.cancel()
			r.stream = nil
		}
	}()
	if r.stream == nil {
		if r.stream, err = r.client.LeaseKeepAlive(ctx); err != nil {
			return err
		}
	}
	if err = r.stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease)}); err != nil {
		return err
	}
	_, err = r.stream.Recv()
	return err
}
