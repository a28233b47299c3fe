// Package oracle sends the same seeded requests to etcd and to the server under test, over gRPC and JSON. All responses must match, except
// for the documented differences.
//
// ORACLE_SERVER starts etcd, and COMPAT_SERVER starts the server under test. ORACLE_SEED repeats a run, and ORACLE_REQUESTS sets its
// length.
package oracle

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"compat/testserver"
)

const (
	// Requests per round. After each round, watches are compared and the history is compacted.
	requestsPerRound = 100
	// Maximum number of reported differences. Later differences are usually consequences.
	maxDifferences = 10
)

func number(t *testing.T, variable string, otherwise uint64) uint64 {
	t.Helper()
	text := os.Getenv(variable)
	if text == "" {
		return otherwise
	}
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		t.Fatalf("%s: %v", variable, err)
	}
	return n
}

// pair is etcd and the server under test, which get the same requests.
type pair struct {
	t           *testing.T
	ctx         context.Context
	etcd, other *server
	recent      []string
	differences int
}

func start(t *testing.T) *pair {
	t.Helper()
	program := os.Getenv("ORACLE_SERVER")
	if program == "" {
		t.Skip("ORACLE_SERVER is not set: see server-etcd")
	}
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(cancel)
	settings := testserver.NewTestConfig(t)
	right, _ := testserver.StartProgram(t, program, settings)
	// The first server binds its ports before the second server selects ports.
	etcd := connect(ctx, t, right[0])
	tested, _ := testserver.Start(t, settings)
	return &pair{t: t, ctx: ctx, etcd: etcd, other: connect(ctx, t, tested[0])}
}

// same sends a call to both servers and returns etcd's response.
func (p *pair) same(c call) answer {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.ctx, time.Minute)
	defer cancel()
	want, got := p.etcd.ask(ctx, c), p.other.ask(ctx, c)
	isWrong := func(kind string) bool { return strings.HasPrefix(want.text, kind) }
	if slices.ContainsFunc([]string{"InvalidArgument", "400 Bad Request", "Unimplemented"}, isWrong) {
		for _, reason := range []string{"user name is empty", "invalid auth token", "permission denied"} {
			if strings.Contains(got.text, reason) {
				// metcd checks permissions first, and etcd validates the request first.
				got = want
			}
		}
	}
	p.compare(c.String(), want.text, got.text)
	return want
}

// compare records a difference with the preceding requests.
func (p *pair) compare(what, want, got string) {
	p.t.Helper()
	if want != got {
		p.t.Errorf("after\n  %s\n%s\n etcd %s\n here %s", strings.Join(p.recent, "\n  "), what, want, got)
		if p.differences++; p.differences == maxDifferences {
			p.t.Fatal("more differences omitted")
		}
	}
	p.recent = append(p.recent, fmt.Sprintf("%.200s → %.200s", what, want))
	if len(p.recent) > 4 {
		p.recent = p.recent[1:]
	}
}

func TestAnswersMatchEtcd(t *testing.T) {
	p := start(t)
	seed := number(t, "ORACLE_SEED", 1)
	requests := number(t, "ORACLE_REQUESTS", 2000)
	t.Logf("ORACLE_SEED=%d ORACLE_REQUESTS=%d", seed, requests)
	g := newGenerator(seed)
	for range (requests + requestsPerRound - 1) / requestsPerRound {
		w := p.watch(g)
		for range requestsPerRound {
			g.learn(p.same(g.call()))
		}
		w.finish()
		// Compact last, because the result of a lagging watch would depend on timing.
		g.learn(p.same(g.compact()))
	}
}
