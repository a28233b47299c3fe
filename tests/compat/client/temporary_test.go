package client

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// must takes the results of a call, and ends the test binary after an error.
func must[T any](result T, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}

// connectAs returns a client whose password is its name, and the number of watch streams that it has opened.
func (c *cluster) connectAs(user string) (*clientv3.Client, *atomic.Int64) {
	streams := new(atomic.Int64)
	count := func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		if strings.HasSuffix(method, "/Watch") {
			streams.Add(1)
		}
		return open(ctx, desc, conn, method, options...)
	}
	client := must(clientv3.New(clientv3.Config{
		Endpoints: c.endpoints, Username: user, Password: user, DialTimeout: time.Minute, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithChainStreamInterceptor(count)},
	}))
	c.t.Cleanup(func() { _ = client.Close() })
	return client, streams
}

// startWithUsers creates root, and app with access to /app/. Authentication is disabled. Returns a client of root.
func startWithUsers(t *testing.T) (context.Context, *cluster, *clientv3.Client) {
	t.Setenv("METCD__LIMITS__REQUEST_TIMEOUT", "60s")
	ctx, c := startWith(t, 1)
	for _, name := range []string{"root", "app"} {
		must(c.UserAdd(ctx, name, name))
		must(c.RoleAdd(ctx, name))
		must(c.UserGrantRole(ctx, name, name))
	}
	must(c.RoleGrantPermission(ctx, "app", "/app/", "/app0", clientv3.PermissionType(clientv3.PermReadWrite)))
	root, _ := c.connectAs("root")
	return ctx, c, root
}

// expectValue reads a watch until an event has the value.
func expectValue(t *testing.T, watch clientv3.WatchChan, value string) {
	t.Helper()
	for response := range watch {
		if err := response.Err(); err != nil {
			t.Fatalf("the watch failed before %q: %v", value, err)
		}
		for _, event := range response.Events {
			if string(event.Kv.Value) == value {
				return
			}
		}
	}
	t.Fatalf("the watch ended before %q", value)
}

// accountChanges invalidate the credentials of an open call of app, but not its password.
var accountChanges = map[string]struct {
	isEnabledBefore bool
	apply           func(context.Context, *clientv3.Client)
}{
	"auth enable": {false, func(ctx context.Context, root *clientv3.Client) { must(root.AuthEnable(ctx)) }},
	"auth enable with anonymous": {false, func(ctx context.Context, root *clientv3.Client) {
		must(root.UserAddWithOptions(ctx, "anonymous", "", &clientv3.UserAddOptions{NoPassword: true}))
		must(root.AuthEnable(ctx))
		// A new stream logs in. A denied request does not.
		root.Watch(ctx, "other")
	}},
	"revoked token": {true, func(ctx context.Context, root *clientv3.Client) {
		must(root.UserChangePassword(ctx, "app", "another"))
		must(root.UserChangePassword(ctx, "app", "app"))
	}},
}

// reportingWatcher calls created when the server has created a watch.
type reportingWatcher struct {
	clientv3.Watcher
	created func()
}

func (w reportingWatcher) Watch(ctx context.Context, key string, options ...clientv3.OpOption) clientv3.WatchChan {
	defer w.created()
	return w.Watcher.Watch(ctx, key, options...)
}

func TestWatchesAndLockWaitersSurviveAccountChanges(t *testing.T) {
	for name, change := range accountChanges {
		t.Run(name, func(t *testing.T) {
			ctx, c, root := startWithUsers(t)
			if change.isEnabledBefore {
				must(root.AuthEnable(ctx))
			}
			// Separate clients, so that each call meets the change itself.
			connect := func() *clientv3.Client {
				client, _ := c.connectAs("app")
				return client
			}
			watch := connect().Watch(ctx, "/app/x")
			watchesAgain := connect()
			watchesAgain.Watch(ctx, "/app/idle")
			holder := concurrency.NewMutex(must(concurrency.NewSession(root)), "/app/lock")
			must(0, holder.Lock(ctx))
			expectQueue := func(length int64) {
				for must(root.Get(ctx, "/app/lock/", clientv3.WithPrefix(), clientv3.WithCountOnly())).Count < length {
					time.Sleep(20 * time.Millisecond)
				}
			}
			locked := make(chan error, 2)
			waiter := connect()
			watching, created := context.WithCancel(ctx)
			waiter.Watcher = reportingWatcher{waiter.Watcher, created}
			mutex := concurrency.NewMutex(must(concurrency.NewSession(waiter)), "/app/lock")
			go func() { locked <- errors.Join(mutex.Lock(ctx), mutex.Unlock(ctx)) }()
			// The mutex fails if the compaction precedes its watch.
			<-watching.Done()
			expectQueue(2)
			session := must(concurrency.NewSession(connect()))
			go func() {
				request := &v3lockpb.LockRequest{Name: []byte("/app/lock"), Lease: int64(session.Lease())}
				_, err := v3lockpb.NewLockClient(session.Client().ActiveConnection()).Lock(ctx, request)
				locked <- err
			}()
			expectQueue(3)
			// The idle watch has last seen a revision that is compacted.
			must(root.Compact(ctx, must(root.Put(ctx, "other", "")).Header.Revision))

			change.apply(ctx, root)
			onOldStream := watchesAgain.Watch(ctx, "/app/x")
			must(root.Put(ctx, "/app/x", "after"))
			expectValue(t, watch, "after")
			expectValue(t, onOldStream, "after")
			must(0, holder.Unlock(ctx))
			if err := errors.Join(<-locked, <-locked); err != nil {
				t.Fatal(err)
			}
		})
	}
}

func TestWatchWithoutValidCredentialsEndsWithAnError(t *testing.T) {
	ctx, c, root := startWithUsers(t)
	anonymous, streams := c.connectAs("")
	withoutUser := anonymous.Watch(ctx, "/app/x")
	must(root.AuthEnable(ctx))
	app, _ := c.connectAs("app")
	withOldPassword := app.Watch(ctx, "/app/x")
	must(root.UserChangePassword(ctx, "app", "another"))
	must(root.Put(ctx, "/app/x", "secret"))
	for watch, want := range map[clientv3.WatchChan]error{withoutUser: rpctypes.ErrUserEmpty, withOldPassword: rpctypes.ErrAuthFailed} {
		response := <-watch
		if err := response.Err(); len(response.Events) > 0 || err == nil || !strings.Contains(err.Error(), want.Error()) {
			t.Errorf("got %v and %v, want %v", response.Events, err, want)
		}
	}
	if streams.Load() != 2 {
		t.Errorf("the client opened %d streams, want one retry", streams.Load())
	}
}

func TestWatchesMoveFromAMemberAtItsLimit(t *testing.T) {
	t.Setenv("METCD__LIMITS__MAX_WATCHERS", "3")
	ctx, c := start(t)
	for _, endpoint := range c.endpoints[:2] {
		member := c.connect(endpoint)
		member.Watch(ctx, "a")
		member.Watch(ctx, "b")
	}
	// Only the third member has permits for the three watches of a stream. Each client starts at any member.
	for round := range members {
		client, _ := c.connectAs("")
		value := strconv.Itoa(round)
		watches := []clientv3.WatchChan{client.Watch(ctx, "x"), client.Watch(ctx, "x"), client.Watch(ctx, "x")}
		must(c.Put(ctx, "x", value))
		for _, watch := range watches {
			expectValue(t, watch, value)
		}
		_ = client.Close()
	}
}

func TestWatchAboveTheLimitCausesNoStarvationAndNoBusyLoop(t *testing.T) {
	t.Setenv("METCD__LIMITS__MAX_WATCHERS", "2")
	// Each member is too small for the stream.
	ctx, c := startWith(t, 2)
	client, streams := c.connectAs("")
	began := time.Now()
	watches := []clientv3.WatchChan{client.Watch(ctx, "x"), client.Watch(ctx, "x"), client.Watch(ctx, "x")}
	for _, value := range []string{"one", "two"} {
		must(c.Put(ctx, "x", value))
		for _, watch := range watches {
			expectValue(t, watch, value)
		}
	}
	if seconds := int64(time.Since(began).Seconds()); streams.Load() > 1+seconds {
		t.Errorf("the client opened %d streams in %d s", streams.Load(), seconds)
	}
}
