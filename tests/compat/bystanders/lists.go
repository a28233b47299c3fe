package main

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	smallPrefix      = "small/"
	smallObjects     = 50
	smallObjectBytes = 2000
	largePrefix      = "large/"
	largeListBytes   = 10_000_000
)

func (t *trial) createObjects(ctx context.Context, client *clientv3.Client) error {
	if err := fill(ctx, client, smallPrefix, smallObjects, smallObjectBytes); err != nil {
		return err
	}
	return fill(ctx, client, largePrefix, largeListBytes/t.ObjectBytes, t.ObjectBytes)
}

func fill(ctx context.Context, client *clientv3.Client, prefix string, count, bytes int) error {
	// This stays within the default limits of a transaction.
	batch := min(100, 1_000_000/bytes)
	for first := 0; first < count; first += batch {
		var puts []clientv3.Op
		for number := first; number < min(count, first+batch); number++ {
			puts = append(puts, clientv3.OpPut(fmt.Sprint(prefix, number), randomValue(bytes)))
		}
		_, err := retry(ctx, func(ctx context.Context) (*clientv3.TxnResponse, error) {
			return client.Txn(ctx).Then(puts...).Commit()
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func list(ctx context.Context, client *clientv3.Client, prefix string, count int) error {
	response, err := client.Get(ctx, prefix, clientv3.WithPrefix())
	if err == nil && len(response.Kvs) != count {
		return fmt.Errorf("%w: the list has %d of %d keys", errWrongResult, len(response.Kvs), count)
	}
	return err
}

// listAll sends a large list without a deadline.
func (t *trial) listAll(client *clientv3.Client) {
	t.report.request("large lists", list(t.draining, client, largePrefix, largeListBytes/t.ObjectBytes))
}

// listSlowly starts a large list every 12 s, or after the previous one.
func (t *trial) listSlowly(client *clientv3.Client) {
	t.requests.Go(func() {
		for due := time.Now(); sleep(t.running, time.Until(due)); {
			due = time.Now().Add(12 * time.Second)
			t.listAll(client)
		}
	})
}

// relist connects many clients at once, which all start with a large list.
func (t *trial) relist(member int) {
	for range t.Relisters {
		t.requests.Go(func() {
			client, err := t.connectNear(t.draining, member, t.slowLink())
			if err != nil {
				t.report.request("large lists", err)
				return
			}
			defer client.Close()
			t.listAll(client)
		})
	}
}
