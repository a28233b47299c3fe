// Package testserver starts a fresh server for each test, by the program in COMPAT_SERVER (see server).
package testserver

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"
)

// Settings configures a server. Zero values select the defaults.
type Settings struct {
	WatchProgressNotifyInterval time.Duration
	QuotaBackendBytes           int64
	// TLS files: server certificate, server key and client CA.
	Cert, Key, CA string
	// Members is the cluster size. The default is MEMBERS.
	Members int
	// Folder is DATA_DIR, which contains the process IDs. The default is a temporary directory.
	Folder string
}

// Start runs COMPAT_SERVER.
func Start(t testing.TB, settings *Settings) ([]string, context.Context) {
	t.Helper()
	program := os.Getenv("COMPAT_SERVER")
	if program == "" {
		t.Fatal("COMPAT_SERVER is not set: see server")
	}
	return StartProgram(t, program, settings)
}

// StartProgram runs a program in a new process group for the duration of the test. It returns the endpoints from the first output line and
// a context that is canceled when the server exits.
func StartProgram(t testing.TB, program string, settings *Settings) ([]string, context.Context) {
	t.Helper()
	folder := settings.Folder
	if folder == "" {
		folder = t.TempDir()
	}
	server := exec.Command(program)
	server.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	server.Stderr = os.Stderr
	server.Env = append(os.Environ(),
		"DATA_DIR="+folder,
		fmt.Sprintf("PROGRESS_MS=%d", settings.WatchProgressNotifyInterval.Milliseconds()),
		fmt.Sprintf("QUOTA_BYTES=%d", settings.QuotaBackendBytes),
		"TLS_CERT="+settings.Cert,
		"TLS_KEY="+settings.Key,
		"TLS_CA="+settings.CA,
	)
	if settings.Members > 0 {
		server.Env = append(server.Env, fmt.Sprintf("MEMBERS=%d", settings.Members))
	}
	output, err := server.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	// Every process of the group inherits the write end of the pipe.
	group, end, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	server.ExtraFiles = []*os.File{end}
	err = server.Start()
	_ = end.Close()
	if err != nil {
		t.Fatal(err)
	}
	endpoints, readErr := bufio.NewReader(output).ReadString('\n')
	alive, ended := context.WithCancel(context.Background())
	go func() {
		_ = server.Wait()
		ended()
	}()
	t.Cleanup(func() {
		_ = syscall.Kill(-server.Process.Pid, syscall.SIGKILL)
		<-alive.Done()
		// A killed process can still be creating a file in the folder, which is removed next.
		_ = group.SetReadDeadline(time.Now().Add(time.Minute))
		_, _ = io.Copy(io.Discard, group)
		_ = group.Close()
	})
	if readErr != nil {
		t.Fatalf("%s exited before it printed its endpoints: %v", program, readErr)
	}
	return strings.Split(strings.TrimSpace(endpoints), ","), alive
}
