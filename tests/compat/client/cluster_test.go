// Package client tests etcd's Go client, including locks, elections, caches and mirrors, while members are killed or restarted.
package client

import (
	"context"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"compat/testserver"
)

const (
	members = 3
	// leaderKills is the number of leader crashes per test.
	leaderKills = 3
	// attempt is the timeout of a call before it is retried.
	attempt = 5 * time.Second
)

// cluster has three members by default, and is stopped after the test.
type cluster struct {
	t         *testing.T
	folder    string
	endpoints []string
	*clientv3.Client
}

func start(t *testing.T) (context.Context, *cluster) {
	t.Helper()
	return startWith(t, members)
}

func startWith(t *testing.T, size int) (context.Context, *cluster) {
	t.Helper()
	c := &cluster{t: t, folder: t.TempDir()}
	endpoints, alive := testserver.Start(t, &testserver.Settings{Members: size, Folder: c.folder})
	ctx, cancel := context.WithTimeout(alive, 4*time.Minute)
	t.Cleanup(cancel)
	c.endpoints = endpoints
	c.Client = c.connect(endpoints...)
	c.until(ctx, func(ctx context.Context) error {
		_, err := c.Put(ctx, "ready", "")
		return err
	})
	return ctx, c
}

// connect returns a new client. By default it uses all endpoints.
func (c *cluster) connect(endpoints ...string) *clientv3.Client {
	c.t.Helper()
	if len(endpoints) == 0 {
		endpoints = c.endpoints
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: attempt, Logger: zap.NewNop()})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = client.Close() })
	return client
}

// until retries an idempotent operation until it succeeds.
func (c *cluster) until(ctx context.Context, call func(context.Context) error) {
	for ctx.Err() == nil {
		bounded, cancel := context.WithTimeout(ctx, attempt)
		err := call(bounded)
		cancel()
		if err == nil {
			return
		}
		if ctx.Err() != nil {
			c.t.Errorf("still failing at the deadline: %v", err)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// leader returns the endpoint index and the term of the leader.
func (c *cluster) leader(ctx context.Context) (place int, term uint64) {
	for ctx.Err() == nil {
		for place, endpoint := range c.endpoints {
			bounded, cancel := context.WithTimeout(ctx, time.Second)
			status, err := c.Status(bounded, endpoint)
			cancel()
			if err == nil && status.Leader == status.Header.MemberId {
				return place, status.RaftTerm
			}
		}
		time.Sleep(20 * time.Millisecond)
	}
	return 0, 0
}

// process returns a member's process ID, which is briefly missing during a restart.
func (c *cluster) process(place int) int {
	text, _ := os.ReadFile(filepath.Join(c.folder, strconv.Itoa(place)+".pid"))
	process, _ := strconv.Atoi(strings.TrimSpace(string(text)))
	return process
}

// signal sends a signal to a member and returns its process ID.
func (c *cluster) signal(place int, signal syscall.Signal) int {
	c.t.Helper()
	process := c.process(place)
	if process == 0 {
		c.t.Fatalf("member %d has no process", place)
	}
	if err := syscall.Kill(process, signal); err != nil {
		c.t.Fatal(err)
	}
	return process
}

// killLeaders kills the leader leaderKills times and waits for each election.
func (c *cluster) killLeaders(ctx context.Context) {
	c.t.Helper()
	for range leaderKills {
		place, term := c.leader(ctx)
		c.signal(place, syscall.SIGKILL)
		for next := term; next <= term && ctx.Err() == nil; {
			_, next = c.leader(ctx)
		}
	}
	if ctx.Err() != nil {
		c.t.Fatal("no new leader")
	}
}
