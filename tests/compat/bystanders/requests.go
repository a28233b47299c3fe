package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const writesPrefix = "put/"

type keySet struct {
	mutex sync.Mutex
	keys  map[string]bool
}

func (s *keySet) add(key string) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.keys == nil {
		s.keys = map[string]bool{}
	}
	s.keys[key] = true
}

func (s *keySet) has(key string) bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.keys[key]
}

func (s *keySet) list() []string {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return slices.Collect(maps.Keys(s.keys))
}

// every sends a request in each interval, even if earlier ones wait. A slow server thus gets as many requests as a fast one.
func (t *trial) every(interval time.Duration, kind string, request func(context.Context) error) {
	t.requests.Go(func() {
		for sleep(t.running, interval) {
			t.requests.Go(func() {
				ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
				defer cancel()
				t.report.request(kind, request(ctx))
			})
		}
	})
}

func (t *trial) sendRequests(client *clientv3.Client) {
	t.every(400*time.Millisecond, "puts", func(ctx context.Context) error {
		key := writesPrefix + rand.Text()
		_, err := client.Put(ctx, key, randomValue(2000))
		if err == nil {
			t.written.add(key)
		}
		return err
	})
	t.every(500*time.Millisecond, "gets", func(ctx context.Context) error {
		_, err := client.Get(ctx, smallPrefix+"0")
		return err
	})
	t.every(time.Second, "small lists", func(ctx context.Context) error { return list(ctx, client, smallPrefix, smallObjects) })
}

// checkMember verifies that a member serves again, and has each acknowledged write.
func (t *trial) checkMember(endpoint string) {
	ctx, cancel := context.WithTimeout(context.Background(), checkTimeout)
	defer cancel()
	stored, err := storedWrites(ctx, endpoint)
	t.report.holding("members", err)
	if err != nil {
		return
	}
	for _, key := range t.written.list() {
		var lost error
		if !stored.has(key) {
			lost = fmt.Errorf("%w: %s lacks %s", errWrongResult, endpoint, key)
		}
		t.report.holding("acknowledged writes", lost)
	}
}

func storedWrites(ctx context.Context, endpoint string) (*keySet, error) {
	client, err := connect(ctx, []string{endpoint})
	if err != nil {
		return nil, err
	}
	defer client.Close()
	response, err := retry(ctx, func(ctx context.Context) (*clientv3.GetResponse, error) {
		return client.Get(ctx, writesPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	})
	if err != nil {
		return nil, fmt.Errorf("cannot read from %s: %w", endpoint, err)
	}
	var stored keySet
	for _, kv := range response.Kvs {
		stored.add(string(kv.Key))
	}
	return &stored, nil
}

func randomValue(bytes int) string {
	value := make([]byte, bytes)
	rand.Read(value)
	return string(value)
}
