package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const timestampBytes = 8

var padding = strings.Repeat(`{"kind":"Lease","spec":{"holderIdentity":"node","leaseDurationSeconds":40,"leaseTransitions":0}}`, 16)

// object is a Kubernetes object that is written periodically.
type object struct {
	key  string
	size int
	// Mod revision of the last successful update.
	revision atomic.Int64
}

// value returns the current time, the key and padding.
func (o *object) value() string {
	timestamp := binary.BigEndian.AppendUint64(make([]byte, 0, timestampBytes), uint64(time.Now().UnixNano()))
	return string(timestamp) + o.key + padding[:o.size-timestampBytes-len(o.key)]
}

// sentAt returns the time in a value.
func sentAt(value []byte) time.Time {
	return time.Unix(0, int64(binary.BigEndian.Uint64(value)))
}

// update sends the transaction of the API server. A conflict occurs if an earlier update was applied although it returned an error.
func (o *object) update(ctx context.Context, client *clientv3.Client) error {
	key, expected := o.key, o.revision.Load()
	for {
		unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", expected)
		response, err := client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, o.value())).Else(clientv3.OpGet(key)).Commit()
		if err != nil {
			return err
		}
		if response.Succeeded {
			o.revision.Store(response.Header.Revision)
			return nil
		}
		current := response.Responses[0].GetResponseRange().Kvs
		if len(current) == 0 {
			return fmt.Errorf("key %s was lost", key)
		}
		expected = current[0].ModRevision
	}
}
