// Package transitions crosses each call of etcd's API with each temporary condition of a member, with and without authentication.
// The outcome on metcd must be that on etcd, or have a reason in differences.
package transitions

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	etcd   = "etcd"
	asEtcd = "metcd etcd"
	serve  = "metcd serve"
	// patience outlasts the request timeouts of both servers.
	patience = 12 * time.Second
	// noLeader is the condition that does not change during a call. Its errors are therefore also compared by their text, on which clients
	// match. In the others, timing selects one of several texts.
	noLeader = "no leader"
)

// differences has patterns for "SERVER, CONDITION, METHOD: OUTCOME, etcd: OUTCOME".
var differences = []struct{ pattern, reason string }{
	{`^metcd serve, (first start|restart), .*, etcd: unsent$`, "metcd serve completes the handshake at once, for gRPC probes"},
	{`(Lock|Unlock|Campaign|Proclaim|Leader|Observe|Resign): (continues|served), etcd: (Unknown|DeadlineExceeded|Canceled): .*(timed out|stopped|context|leader changed)`,
		"etcd reports temporary errors of locks and elections as final"},
	{`Authenticate: (continues|served), etcd: (Unavailable|DeadlineExceeded)`, "the Go client closes its watches after etcd's message"},
	{`, stopping[a-z ]*, \w+: (served|continues), etcd: `, "a call races with the shutdown"},
	{`MoveLeader: (served|continues), etcd: `, "each member accepts MoveLeader, and only the leader of etcd does"},
	{`no (quorum|leader), LeaseLeases: continues, etcd: served`, "the list of leases is linearizable"},
	{`no quorum, (LeaseTimeToLive|Member(Remove|Promote|Update)): (served|continues), etcd: `,
		"a leader can respond from its own state until it notices the quorum loss, and either member can be the leader"},
	{`no (quorum|leader), Alarm: served, etcd: continues`, "alarms are not in the log"},
	{`no leader, (Auth(Enable|Disable|Status)|(User|Role)(Get|List)): Unavailable: etcdserver: request timed out, etcd: DeadlineExceeded`,
		"these calls start with a read, and etcd proposes them at once"},
	{`no leader, (Unlock|Proclaim|Resign): Unavailable: etcdserver: request timed out, etcd: DeadlineExceeded`,
		"libraries resume locks and elections only after Unavailable"},
	{`no leader, MemberPromote: DeadlineExceeded: context deadline exceeded, etcd: Unavailable: etcdserver: no leader`,
		"a promotion has the error of the other changes"},
	{`no leader, UserChangePassword: ResourceExhausted: etcdserver: too many requests`, "a password hash can time out on a busy machine"},
	{`Observe: continues, etcd: OK`, "etcd ends the stream without an error if its read times out"},
	{`full store, Proclaim: served, etcd: Unknown: .*space exceeded`, "a caller that does not lead causes no write"},
	{`reached limits, \w+: ResourceExhausted: etcdserver: too many requests, etcd: `, "etcd has this status at its own limit"},
	{`reached limits, Snapshot: ResourceExhausted: .*limits.max_watchers`, "a backup counts as a watch"},
}

// cell is a condition and a method.
type cell struct{ condition, method string }

// run has the outcomes of one server.
type run struct {
	healthy  map[string]error
	mutex    sync.Mutex
	outcomes map[cell]string
	// texts has the status of each call that has ended in the condition noLeader.
	texts map[string]string
}

// cross makes all calls at once, and returns a function that waits for their outcomes. The calls have no deadline, like those of a
// client that resumes its streams. before precedes the request message of each call.
func (r *run) cross(ctx context.Context, conn *grpc.ClientConn, condition string, before func(method string)) (wait func()) {
	ctx, cancel := context.WithCancel(ctx)
	var calls sync.WaitGroup
	for name := range methods {
		calls.Go(func() {
			opened := open(ctx, conn, name)
			before(name)
			err := opened.finish(requests[name])
			if ctx.Err() != nil && status.Code(err) == codes.Canceled {
				err = errOpen
			}
			result := outcome(name, err, r.healthy[name])
			if opened.err != nil {
				result = unsent
			}
			r.mutex.Lock()
			defer r.mutex.Unlock()
			r.outcomes[cell{condition, name}] = result
			if condition == noLeader && !errors.Is(err, errOpen) {
				r.texts[name] = fmt.Sprintf("%v: %s", status.Code(err), status.Convert(err).Message())
			}
		})
	}
	return func() {
		time.AfterFunc(patience, cancel)
		calls.Wait()
	}
}

func (r *run) hasOutcomes(condition string, names []string) bool {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return !slices.ContainsFunc(names, func(name string) bool { return r.outcomes[cell{condition, name}] == "" })
}

func atOnce(string) {}

// finalStatus repeats a call after each temporary error.
func finalStatus(t *testing.T, ctx context.Context, conn *grpc.ClientConn, name string) (err error) {
	until(t, ctx, func(ctx context.Context) error {
		if err = open(ctx, conn, name).finish(requests[name]); isTemporary(name, err) {
			return fmt.Errorf("%s: %w", name, err)
		}
		return nil
	})
	return err
}

// retry completes the calls that can continue on a member with a quorum, so that the speed of the machine decides no outcome.
func (r *run) retry(t *testing.T, ctx context.Context, conn *grpc.ClientConn, condition string) {
	for name := range methods {
		if at := (cell{condition, name}); r.outcomes[at] == continues && !slices.Contains(endless, name) {
			r.outcomes[at] = outcome(name, finalStatus(t, ctx, conn, name), r.healthy[name])
		}
	}
}

// crossAtLimits competes with more watches and writes than the reserve of an administrator admits.
func (r *run) crossAtLimits(ctx context.Context, conn *grpc.ClientConn) {
	ctx, cancel := context.WithCancel(ctx)
	var load sync.WaitGroup
	for range 40 {
		for _, name := range []string{"Watch", "Put"} {
			opened := open(ctx, conn, name)
			load.Go(func() { _ = opened.finish(requests[name]) })
		}
	}
	r.cross(ctx, conn, "reached limits", atOnce)()
	cancel()
	load.Wait()
}

// prepare creates what the requests refer to.
func prepare(m *member, withAuth bool) {
	steps := [][2]string{
		{"LeaseGrant", "ID: 1 TTL: 3600"}, {"LeaseGrant", "ID: 2 TTL: 3600"}, {"LeaseGrant", "ID: 3 TTL: 3600"},
		{"Lock", `name: "held" lease: 1`}, {"UserAdd", requests["UserAdd"]}, {"RoleAdd", requests["RoleAdd"]},
	}
	if withAuth {
		steps = append(steps, [][2]string{{"UserAdd", requests["Authenticate"]}, {"UserGrantRole", `user: "root" role: "root"`}, {"AuthEnable", ""}}...)
	}
	ctx, conn := m.session(false)
	for _, step := range steps {
		until(m.t, ctx, func(ctx context.Context) error {
			// An attempt that has timed out can have been applied.
			if err := open(ctx, conn, step[0]).finish(step[1]); !strings.Contains(fmt.Sprint(err), "already exists") {
				return err
			}
			return nil
		})
	}
}

// observe takes one member through all conditions.
func (r *run) observe(t *testing.T, server string, withAuth bool) {
	subject, peer := newMembers(t, server)
	subject.start()
	r.cross(t.Context(), subject.dial(), "first start", atOnce)()
	peer.start()
	prepare(subject, withAuth)

	ctx, conn := subject.session(withAuth)
	for name := range methods {
		if !slices.Contains(endless, name) {
			r.healthy[name] = finalStatus(t, ctx, conn, name)
		}
	}

	// The endless calls are open at the signal, and the other requests arrive together with it.
	var opened, signaled sync.WaitGroup
	opened.Add(len(methods))
	signaled.Add(1)
	wait := r.cross(ctx, conn, "stopping", func(name string) {
		opened.Done()
		if !slices.Contains(endless, name) {
			signaled.Wait()
		}
	})
	opened.Wait()
	for _, waiter := range []string{"held/2", "held/3"} {
		until(t, ctx, func(ctx context.Context) error {
			return open(ctx, conn, "Put").finish(fmt.Sprintf("key: %q ignore_value: true ignore_lease: true", waiter))
		})
	}
	signaled.Done()
	subject.stop(syscall.SIGTERM)
	wait()

	subject.start()
	ctx, conn = subject.session(withAuth)
	peer.stop(syscall.SIGKILL)
	until(t, ctx, func(ctx context.Context) error {
		if response, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{}); err != nil || response.Leader != 0 {
			return fmt.Errorf("the member has not lost its leader: %v", err)
		}
		return nil
	})
	wait = r.cross(ctx, conn, noLeader, atOnce)
	// A holder resigns after the error of these calls, so they must end.
	until(t, ctx, func(context.Context) error {
		if !r.hasOutcomes(noLeader, []string{"LeaseKeepAlive", "LeaseTimeToLive"}) {
			return errOpen
		}
		return nil
	})
	wait()

	// The restart discards the calls that are still waiting.
	subject.stop(syscall.SIGKILL)
	subject.start()
	peer.start()
	ctx, conn = subject.session(withAuth)
	peer.stop(syscall.SIGKILL)
	r.cross(ctx, conn, "no quorum", func(name string) {
		// An unconfirmed change of users delays all later calls, also those that need no quorum.
		for methods[name].Parent().Name() == "Auth" && !r.hasOutcomes("no quorum", local) {
			time.Sleep(20 * time.Millisecond)
		}
	})()

	opened.Add(len(methods))
	wait = r.cross(ctx, conn, "stopping without a quorum", func(string) { opened.Done() })
	opened.Wait()
	// The response shows that the member has read the earlier calls of the connection.
	_ = open(ctx, conn, "Status").finish("")
	subject.stop(syscall.SIGTERM)
	wait()

	subject.start()
	r.cross(ctx, subject.dial(), "restart", atOnce)()

	subject.stop(syscall.SIGKILL)
	// etcd ignores these variables. It has no limit of watches, and 5,000 writes can wait for their apply.
	subject.start("METCD__LIMITS__MAX_WATCHERS=1", "METCD__RAFT__PROPOSAL_QUEUE=1")
	peer.start()
	ctx, conn = subject.session(withAuth)
	r.crossAtLimits(ctx, conn)
	r.retry(t, ctx, conn, "reached limits")

	subject.stop(syscall.SIGKILL)
	subject.start()
	ctx, conn = subject.session(withAuth)
	large := fmt.Sprintf(`key: "large" value: %q`, strings.Repeat("x", 1<<20))
	until(t, ctx, func(ctx context.Context) error {
		if err := open(ctx, conn, "Put").finish(large); !errors.Is(err, rpctypes.ErrGRPCNoSpace) {
			return fmt.Errorf("the store is not full: %v", err)
		}
		return nil
	})
	r.cross(ctx, conn, "full store", atOnce)()
	r.retry(t, ctx, conn, "full store")
}

func TestEachCallInEachCondition(t *testing.T) {
	for name := range requests {
		if methods[name] == nil {
			t.Fatalf("the method %s has no descriptor", name)
		}
	}
	for _, withAuth := range []bool{false, true} {
		t.Run(fmt.Sprint("authentication=", withAuth), func(t *testing.T) {
			t.Parallel()
			runs := map[string]*run{}
			var running sync.WaitGroup
			for _, server := range []string{etcd, asEtcd, serve} {
				r := &run{healthy: map[string]error{}, outcomes: map[cell]string{}, texts: map[string]string{}}
				runs[server] = r
				running.Go(func() { t.Run(server, func(t *testing.T) { r.observe(t, server, withAuth) }) })
			}
			running.Wait()
			if !t.Failed() {
				compare(t, asEtcd, runs[asEtcd], runs[etcd])
				compare(t, serve, runs[serve], runs[etcd])
			}
		})
	}
}

func compare(t *testing.T, server string, own, control *run) {
	reasons := map[string]int{}
	for at, got := range own.outcomes {
		want := control.outcomes[at]
		hasTexts := at.condition == noLeader && own.texts[at.method] != "" && control.texts[at.method] != ""
		if hasTexts && got == continues && want == continues {
			got, want = own.texts[at.method], control.texts[at.method]
		}
		line := fmt.Sprintf("%s, %s, %s: %s, etcd: %s", server, at.condition, at.method, got, want)
		// Only a limit can fail a call, and never one that a library resumes. An equal error of etcd is no excuse.
		isResumed := at.method == "Authenticate" || slices.Contains(endless, at.method)
		canFail := at.condition == "full store" || at.condition == "reached limits" && !isResumed
		if !canFail && !slices.Contains([]string{served, continues, unsent}, own.outcomes[at]) {
			t.Errorf("final error: %s", line)
		} else if got == want {
			reasons["equal"]++
		} else if reason := reasonFor(line); reason != "" {
			reasons[reason]++
		} else {
			t.Errorf("difference without a reason: %s", line)
		}
	}
	for _, reason := range slices.Sorted(maps.Keys(reasons)) {
		t.Logf("%s: %3d %s", server, reasons[reason], reason)
	}
}

func reasonFor(line string) string {
	for _, difference := range differences {
		if regexp.MustCompile(difference.pattern).MatchString(line) {
			return difference.reason
		}
	}
	return ""
}
