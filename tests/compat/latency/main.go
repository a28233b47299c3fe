// Command latency measures the latency at rising rates of independent requests for scripts/bench, with TLS and authentication.
//
// Each request is a put or a linearizable get on a random member. The report is JSON. With -relay, the command instead delays the links.
package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	prefix   = "load/"
	keys     = 1000
	password = "password of the benchmark"
	// The first rate with a higher median counts as saturation, and is the last one.
	saturatedMs = 100
)

var (
	endpoints = flag.String("endpoints", "", "client URLs of a new cluster, separated by commas. SSL_CERT_FILE names their CA")
	duration  = flag.Duration("duration", 3*time.Second, "duration of each rate")
	relays    = flag.String("relay", "", "PUBLIC=OWN peer addresses of each member, separated by commas")
	roundTrip = flag.Duration("round-trip", 2*time.Millisecond, "delay that the relay adds")
	rates     = []int{40, 200, 500, 1000, 2000, 4000, 6000, 8000, 12000, 16000, 24000, 32000, 48000, 64000, 96000, 128000}
	value     = strings.Repeat("v", 256)
)

type step struct {
	Rate     int     `json:"rate"`
	PutP50   float64 `json:"put_p50_ms"`
	PutP99   float64 `json:"put_p99_ms"`
	GetP50   float64 `json:"get_p50_ms"`
	GetP99   float64 `json:"get_p99_ms"`
	Failures int     `json:"failures"`
}

func check(err error) {
	if err != nil {
		log.Fatal("latency: ", err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
}

func main() {
	flag.Parse()
	// The generator shares the cores with the servers, so it trades memory for CPU time.
	debug.SetGCPercent(1000)
	if *relays != "" {
		for pair := range strings.SplitSeq(*relays, ",") {
			public, own, _ := strings.Cut(pair, "=")
			go relay(public, own)
		}
		select {}
	}
	if *endpoints == "" || *duration < time.Second {
		flag.Usage()
		os.Exit(2)
	}
	members := strings.Split(*endpoints, ",")
	enableAuthentication(connect(members[0], "", ""))
	var clients []*clientv3.Client
	for _, member := range members {
		clients = append(clients, connect(member, "load", password))
	}
	// Creates the keys and opens all connections.
	measure(clients, keys, 2*time.Second)
	var steps []step
	for _, rate := range rates {
		result := measure(clients, rate, *duration)
		steps = append(steps, result)
		if max(result.PutP50, result.GetP50) > saturatedMs || result.Failures > 0 {
			break
		}
	}
	check(json.NewEncoder(os.Stdout).Encode(steps))
}

func connect(member, user, password string) *clientv3.Client {
	return must(clientv3.New(clientv3.Config{
		Endpoints: []string{member}, TLS: &tls.Config{}, Username: user, Password: password, DialTimeout: time.Minute, Logger: zap.NewNop(),
	}))
}

func enableAuthentication(client *clientv3.Client) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	must(client.RoleAdd(ctx, "load"))
	must(client.RoleGrantPermission(ctx, "load", prefix, clientv3.GetPrefixRangeEnd(prefix), clientv3.PermissionType(clientv3.PermReadWrite)))
	for _, name := range []string{"root", "load"} {
		must(client.UserAdd(ctx, name, password))
		must(client.UserGrantRole(ctx, name, name))
	}
	must(client.AuthEnable(ctx))
}

// measure starts each request when it is due, regardless of the requests in flight. Its latency counts from that time.
func measure(clients []*clientv3.Client, rate int, duration time.Duration) step {
	ctx, cancel := context.WithTimeout(context.Background(), duration+10*time.Second)
	defer cancel()
	// All servers get the same schedule.
	random := rand.New(rand.NewPCG(1, 1))
	clock := newTimer()
	defer clock.file.Close()
	count := int(float64(rate)*duration.Seconds()) / 2
	puts := make([]float64, count)
	gets := make([]float64, count)
	errs := make([]error, 2*count)
	var inFlight sync.WaitGroup
	next := time.Now()
	for number := range errs {
		next = next.Add(time.Duration(random.ExpFloat64() * float64(time.Second) / float64(rate)))
		due := next
		client := clients[random.IntN(len(clients))]
		key := fmt.Sprint(prefix, number/2%keys)
		request, latencies := clientv3.OpGet(key), gets
		if number%2 == 0 {
			request, latencies = clientv3.OpPut(key, value), puts
		}
		clock.sleepUntil(due)
		inFlight.Go(func() {
			_, errs[number] = client.Do(ctx, request)
			latencies[number/2] = 1000 * time.Since(due).Seconds()
		})
	}
	inFlight.Wait()
	errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil })
	if len(errs) > 0 {
		log.Printf("%d requests failed at %d per second, the first with: %v", len(errs), rate, errs[0])
	}
	slices.Sort(puts)
	slices.Sort(gets)
	return step{Rate: rate, PutP50: puts[count/2], PutP99: puts[count*99/100], GetP50: gets[count/2], GetP99: gets[count*99/100], Failures: len(errs)}
}
