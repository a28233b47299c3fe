package main

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	requestTimeout     = 5 * time.Second
	retryPause         = 200 * time.Millisecond
	slowBytesPerSecond = 1_000_000
)

// connect returns a client that sends its requests to the endpoints in turn, unless the options change that.
func connect(ctx context.Context, endpoints []string, options ...grpc.DialOption) (*clientv3.Client, error) {
	name, password, _ := strings.Cut(*user, ":")
	config := clientv3.Config{
		Endpoints: endpoints, Username: name, Password: password, DialTimeout: requestTimeout, DialOptions: options, Logger: zap.NewNop(),
	}
	client, err := retry(ctx, func(context.Context) (*clientv3.Client, error) { return clientv3.New(config) })
	if err != nil {
		return nil, fmt.Errorf("cannot connect to %s: %w", endpoints[0], err)
	}
	return client, nil
}

// connectNear returns a client that uses one member until it loses the connection, and then the first available one. By default, a
// stream gets a random member, so that two runs would differ in the number of streams that an impairment hits.
func (t *trial) connectNear(ctx context.Context, member int, options ...grpc.DialOption) (*clientv3.Client, error) {
	ordered := slices.Concat(t.endpoints[member:], t.endpoints[:member])
	inOrder := []grpc.DialOption{grpc.WithDisableServiceConfig(), grpc.WithDefaultServiceConfig(`{"loadBalancingPolicy": "pick_first"}`)}
	return connect(ctx, ordered, append(inOrder, options...)...)
}

func (t *trial) connectToEach(ctx context.Context, options ...grpc.DialOption) ([]*clientv3.Client, error) {
	var clients []*clientv3.Client
	for member := range t.endpoints {
		client, err := t.connectNear(ctx, member, options...)
		if err != nil {
			return nil, err
		}
		clients = append(clients, client)
	}
	return clients, nil
}

// slowLink limits the rate at which a client reads, until the trial finishes.
func (t *trial) slowLink() grpc.DialOption {
	return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		connection, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err != nil {
			return nil, err
		}
		// The kernel would otherwise accept most of a list at once.
		return slowConnection{connection, t.running}, connection.(*net.TCPConn).SetReadBuffer(128 << 10)
	})
}

type slowConnection struct {
	net.Conn
	running context.Context
}

func (c slowConnection) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	sleep(c.running, time.Duration(count)*time.Second/slowBytesPerSecond)
	return count, err
}

// sleep returns false if the context has ended.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
	return ctx.Err() == nil
}

// retry repeats a request until it succeeds or the context ends.
func retry[T any](ctx context.Context, request func(context.Context) (T, error)) (T, error) {
	for {
		attempt, cancel := context.WithTimeout(ctx, requestTimeout)
		response, err := request(attempt)
		cancel()
		if err == nil || !sleep(ctx, retryPause) {
			return response, err
		}
	}
}

func put(ctx context.Context, client *clientv3.Client, key, value string, options ...clientv3.OpOption) error {
	_, err := retry(ctx, func(ctx context.Context) (*clientv3.PutResponse, error) {
		return client.Put(ctx, key, value, options...)
	})
	return err
}
