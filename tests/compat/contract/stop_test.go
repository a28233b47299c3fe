package contract

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"compat/testserver"
)

// Clients do not retry a rejected put. A put sent during shutdown must be applied or move to the next connection.
func TestNoPutFailsDuringAGracefulRestart(t *testing.T) {
	const restarts, writers = 4, 8
	config := &testserver.Settings{Members: 1, Folder: t.TempDir()}
	ctx, s := startWith(t, config)
	var running sync.WaitGroup
	var puts atomic.Int64
	var over atomic.Bool
	for writer := range writers {
		running.Go(func() {
			for number := 0; !over.Load() && !t.Failed(); number++ {
				key := strconv.Itoa(writer) + "/" + strconv.Itoa(number)
				if _, err := s.Put(ctx, &pb.PutRequest{Key: []byte(key)}, grpc.WaitForReady(true)); err != nil {
					t.Errorf("put %s: %v", key, err)
				} else {
					puts.Add(1)
				}
			}
		})
	}
	for range restarts {
		for before := puts.Load(); puts.Load() < before+100 && !t.Failed() && ctx.Err() == nil; {
			time.Sleep(time.Millisecond)
		}
		file := filepath.Join(config.Folder, "0.pid")
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		process, err := strconv.Atoi(strings.TrimSpace(string(text)))
		if err != nil {
			t.Fatal(err)
		}
		if err := syscall.Kill(process, syscall.SIGTERM); err != nil {
			t.Fatal(err)
		}
		for next := text; (len(next) == 0 || string(next) == string(text)) && ctx.Err() == nil; {
			time.Sleep(time.Millisecond)
			next, _ = os.ReadFile(file)
		}
	}
	over.Store(true)
	running.Wait()
	all, err := s.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true}, grpc.WaitForReady(true))
	if err != nil || all.Count != puts.Load() {
		t.Errorf("%d puts were acknowledged, got %v, %v", puts.Load(), all, err)
	}
}
