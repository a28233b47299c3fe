// Command heartbeats generates the writes of a Kubernetes cluster for scripts/bench.
//
// It prints "ready" before the measurement and "finished" after it, and waits for a line on stdin each time. The caller injects faults and
// reads counters between these lines. The last line is the report in JSON.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime/debug"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	// Each API server has one client with all endpoints, and one watch.
	apiServers = 3
	prefix     = "/registry/"
	warmUp     = time.Second
	// Time limit for the setup and for the final checks.
	setupTimeout = time.Minute
)

var (
	endpoints = flag.String("endpoints", "", "client URLs of all members, separated by commas")
	nodes     = flag.Int("nodes", 20000, "number of kubelets")
	duration  = flag.Duration("duration", time.Minute, "duration of the measurement")
	stdin     = bufio.NewScanner(os.Stdin)
)

func main() {
	flag.Parse()
	if *endpoints == "" || *nodes < 1 || *duration <= 0 {
		flag.Usage()
		os.Exit(2)
	}
	// The generator shares the cores with the servers, so it trades memory for CPU time.
	debug.SetGCPercent(500)
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "heartbeats:", err)
		os.Exit(1)
	}
}

func run() error {
	clients, err := connect()
	if err != nil {
		return err
	}
	schedule := kubelets(*nodes)
	setup, cancel := context.WithTimeout(context.Background(), setupTimeout)
	defer cancel()
	revision, err := schedule.create(setup, clients[0])
	if err != nil {
		return fmt.Errorf("cannot create the keys: %w", err)
	}
	var watches []*watch
	for _, client := range clients {
		watches = append(watches, startWatch(client, revision))
	}
	schedule.send(clients, warmUp)

	if err := synchronize("ready"); err != nil {
		return err
	}
	samples := schedule.send(clients, *duration)
	if err := synchronize("finished"); err != nil {
		return err
	}

	result := summarize(samples, *duration)
	checks, cancel := context.WithTimeout(context.Background(), setupTimeout)
	defer cancel()
	if revision, err = currentRevision(checks, clients[0]); err != nil {
		return fmt.Errorf("cannot read the last revision: %w", err)
	}
	for _, watch := range watches {
		if err := watch.await(checks, revision); err != nil {
			result.WatchErrors++
			result.Errors["watch: "+err.Error()]++
		}
		result.WatchDelayMs = max(result.WatchDelayMs, milliseconds(time.Duration(watch.maxDelay.Load())))
	}
	return json.NewEncoder(os.Stdout).Encode(result)
}

func connect() ([]*clientv3.Client, error) {
	clients := make([]*clientv3.Client, apiServers)
	for i := range clients {
		var err error
		if clients[i], err = clientv3.New(clientv3.Config{Endpoints: strings.Split(*endpoints, ","), Logger: zap.NewNop()}); err != nil {
			return nil, err
		}
	}
	return clients, nil
}

// synchronize prints the phase and waits for the caller.
func synchronize(phase string) error {
	fmt.Println(phase)
	if !stdin.Scan() {
		return errors.New("stdin was closed")
	}
	return nil
}

// retry repeats a request until it succeeds or the context expires. A cluster can be without a leader after a fault.
func retry[T any](ctx context.Context, request func() (T, error)) (T, error) {
	for {
		response, err := request()
		if err == nil || ctx.Err() != nil {
			return response, err
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func currentRevision(ctx context.Context, client *clientv3.Client) (int64, error) {
	response, err := retry(ctx, func() (*clientv3.GetResponse, error) { return client.Get(ctx, prefix) })
	if err != nil {
		return 0, err
	}
	return response.Header.Revision, nil
}
