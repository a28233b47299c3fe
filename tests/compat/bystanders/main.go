// Command bystanders runs the clients of a seeded trial of scripts/bench, and counts their losses.
//
// It prints "ready" when all clients run, and then reads commands from stdin. "relist N" restarts the clients of member N that
// list all objects, and "finish" starts the final checks. The last line is the report in JSON.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"
)

const (
	setupTimeout = 2 * time.Minute
	// Time limit for each stage of the final checks. All impairments have ended before.
	checkTimeout = 20 * time.Second
)

// load is the part of a schedule that describes the clients. scripts/bench.d/schedules.py explains the fields.
type load struct {
	StreamTTLs   []int64 `json:"stream_ttls"`
	LeasesInTurn int     `json:"leases_in_turn"`
	IdleWatches  int     `json:"idle_watches"`
	ObjectBytes  int     `json:"object_bytes"`
	Relisters    int     `json:"relisters"`
}

var (
	endpoints = flag.String("endpoints", "", "client URLs of all members, separated by commas")
	user      = flag.String("user", "", "NAME:PASSWORD of the clients")
	loadJSON  = flag.String("load", "", "the load of the schedule in JSON")
)

type trial struct {
	load
	endpoints []string
	report    report
	// It ends with the command "finish".
	running context.Context
	// It ends when requests without a deadline have had time to complete after that command.
	draining context.Context
	requests sync.WaitGroup
	written  keySet
	// They run concurrently after the last write. Each adds its results to the report.
	checks []func(context.Context)
}

func main() {
	flag.Parse()
	log.SetFlags(log.Ltime | log.LUTC)
	t := trial{endpoints: strings.Split(*endpoints, ",")}
	if *endpoints == "" || json.Unmarshal([]byte(*loadJSON), &t.load) != nil {
		flag.Usage()
		os.Exit(2)
	}
	if err := t.run(); err != nil {
		fmt.Fprintln(os.Stderr, "bystanders:", err)
		os.Exit(1)
	}
}

func (t *trial) run() error {
	running, finish := context.WithCancel(context.Background())
	defer finish()
	draining, abort := context.WithCancel(context.Background())
	defer abort()
	t.running, t.draining = running, draining
	if err := t.start(); err != nil {
		return err
	}
	fmt.Println("ready")
	if err := t.followCommands(); err != nil {
		return err
	}
	finish()
	time.AfterFunc(checkTimeout, abort)
	t.requests.Wait()
	t.check()
	return json.NewEncoder(os.Stdout).Encode(t.report.copy())
}

func (t *trial) start() error {
	ctx, cancel := context.WithTimeout(context.Background(), setupTimeout)
	defer cancel()
	balanced, err := connect(ctx, t.endpoints)
	if err != nil {
		return err
	}
	if err := t.createObjects(ctx, balanced); err != nil {
		return fmt.Errorf("cannot create the objects: %w", err)
	}
	near, err := t.connectToEach(ctx)
	if err != nil {
		return err
	}
	slow, err := t.connectToEach(ctx, t.slowLink())
	if err != nil {
		return err
	}
	t.watchIdleKey(ctx, near[0], t.IdleWatches)
	for member, client := range near {
		t.watchWrites(client)
		if err := t.awaitLock(ctx, client, fmt.Sprint("lock/", member)); err != nil {
			return fmt.Errorf("cannot queue for a lock: %w", err)
		}
	}
	// Leases are last, because the creation of many watches would delay their renewals.
	for _, client := range near {
		if err := errors.Join(t.holdOnStream(ctx, client), t.holdInTurn(ctx, client)); err != nil {
			return fmt.Errorf("cannot grant the leases: %w", err)
		}
	}
	for member, client := range near {
		t.grantLeases(client)
		t.sendRequests(client)
		t.listSlowly(slow[member])
	}
	t.sendRequests(balanced)
	return nil
}

func (t *trial) followCommands() error {
	for stdin := bufio.NewScanner(os.Stdin); stdin.Scan(); {
		if stdin.Text() == "finish" {
			return nil
		}
		var member int
		if _, err := fmt.Sscanf(stdin.Text(), "relist %d", &member); err != nil {
			return fmt.Errorf("unknown command %q", stdin.Text())
		}
		t.relist(member - 1)
	}
	return errors.New("stdin was closed")
}

func (t *trial) check() {
	var members sync.WaitGroup
	for _, endpoint := range t.endpoints {
		members.Go(func() { t.checkMember(endpoint) })
	}
	members.Wait()
	ctx, cancel := context.WithTimeout(context.Background(), checkTimeout)
	defer cancel()
	var checks sync.WaitGroup
	for _, check := range t.checks {
		checks.Go(func() { check(ctx) })
	}
	checks.Wait()
}
