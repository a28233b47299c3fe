package transitions

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
)

const (
	quota    = 16 << 20
	password = "a long password"
)

// member is a process that stays down after its end, unlike those of testserver.
type member struct {
	t       *testing.T
	command []string
	address string
	process *exec.Cmd
}

// newMembers configures two voters, so that the loss of one is a quorum loss.
func newMembers(t *testing.T, server string) (first, second *member) {
	output, err := exec.Command("python3", "-B", "../ports.py", "4").Output()
	if err != nil {
		t.Fatal(err)
	}
	ports := strings.Fields(string(output))
	create := func(id int) *member {
		client, peer := "127.0.0.1:"+ports[id+1], "127.0.0.1:"+ports[id-1]
		program := []string{os.Getenv("METCD"), "etcd"}
		flags := "--name=m%[1]d --listen-client-urls=http://%[2]s --advertise-client-urls=http://%[2]s --listen-peer-urls=http://%[3]s " +
			"--initial-advertise-peer-urls=http://%[3]s --initial-cluster=m1=http://127.0.0.1:%[4]s,m2=http://127.0.0.1:%[5]s " +
			"--quota-backend-bytes=%[6]d --bcrypt-cost=4"
		switch server {
		case etcd:
			program = []string{os.Getenv("ETCD")}
		case serve:
			program[1] = "serve"
			flags = "--id=%[1]d --listen-client=%[2]s --listen-peer=%[3]s --member=1=http://127.0.0.1:%[4]s " +
				"--member=2=http://127.0.0.1:%[5]s --set=limits.max_store_bytes=%[6]d"
		}
		arguments := strings.Fields(fmt.Sprintf(flags, id, client, peer, ports[0], ports[1], quota))
		m := &member{t: t, address: client, command: slices.Concat(program, arguments, []string{"--data-dir", filepath.Join(t.TempDir(), "data")})}
		t.Cleanup(func() { m.stop(syscall.SIGKILL) })
		return m
	}
	return create(1), create(2)
}

// start returns when the client port is open.
func (m *member) start(variables ...string) {
	m.process = exec.Command(m.command[0], m.command[1:]...)
	m.process.Env = append([]string{}, variables...)
	m.process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := m.process.Start(); err != nil {
		m.t.Fatalf("%v: run this test with `scripts/compat transitions`", err)
	}
	until(m.t, m.t.Context(), func(context.Context) error {
		conn, err := net.Dial("tcp", m.address)
		if err != nil {
			return err
		}
		return conn.Close()
	})
}

func (m *member) stop(signal syscall.Signal) {
	if m.process != nil && m.process.Process != nil {
		_ = m.process.Process.Signal(signal)
		_ = m.process.Wait()
	}
}

// dial returns a connection without the retries of etcd's client.
func (m *member) dial() *grpc.ClientConn {
	conn, err := grpc.NewClient(m.address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: time.Minute}))
	if err != nil {
		m.t.Fatal(err)
	}
	m.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// session waits until the member serves reads. With authentication, the returned context has a token of root.
func (m *member) session(withAuth bool) (context.Context, *grpc.ClientConn) {
	ctx, conn := m.t.Context(), m.dial()
	if withAuth {
		until(m.t, ctx, func(attempt context.Context) error {
			login, err := pb.NewAuthClient(conn).Authenticate(attempt, &pb.AuthenticateRequest{Name: "root", Password: password})
			ctx = metadata.AppendToOutgoingContext(m.t.Context(), "token", login.GetToken())
			return err
		})
	}
	until(m.t, ctx, func(ctx context.Context) error {
		_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		return err
	})
	return ctx, conn
}

// until repeats a step until it succeeds.
func until(t *testing.T, ctx context.Context, step func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	var last error
	for err := step(ctx); err != nil; err = step(ctx) {
		if ctx.Err() != nil {
			t.Fatalf("%v, after: %v", err, last)
		}
		last = err
		time.Sleep(50 * time.Millisecond)
	}
}
