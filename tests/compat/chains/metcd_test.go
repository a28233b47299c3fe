package chains

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

const patience = 2 * time.Minute

func write(t *testing.T, path string, content []byte) {
	if err := os.WriteFile(path, content, 0o600); err != nil {
		t.Fatal(err)
	}
}

// member trusts the CAs of several chains on both ports.
type member struct {
	directory, clientAddress, peerAddress string
	// own is a certificate that the member accepts. It is in each CA file, so that no file is empty.
	own chain
}

func startMember(t *testing.T, chains []chain) member {
	ports := strings.Fields(string(must(exec.Command("python3", "-B", "../ports.py", "2").Output())))
	own := plan{nodes: []node{{isTrusted: true}}}.build()
	m := member{t.TempDir(), "127.0.0.1:" + ports[0], "127.0.0.1:" + ports[1], own}
	trusted := slices.Clone(own.trusted)
	for _, c := range chains {
		trusted = append(trusted, c.trusted...)
	}
	write(t, filepath.Join(m.directory, "ca.pem"), asPEM("CERTIFICATE", trusted...))
	write(t, filepath.Join(m.directory, "own.pem"), asPEM("CERTIFICATE", own.trusted...))
	write(t, filepath.Join(m.directory, "own.key"), asPEM("PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(own.presented.PrivateKey))))
	arguments := []string{"serve", "--data-dir=data", "--listen-client=" + m.clientAddress, "--listen-peer=" + m.peerAddress, "--set=wal.sync=false"}
	for _, setting := range []string{"cert=own.pem", "key=own.key", "ca=ca.pem"} {
		arguments = append(arguments, "--set=tls.client."+setting, "--set=tls.peer."+setting)
	}
	var output strings.Builder
	process := exec.Command(os.Getenv("METCD"), arguments...)
	process.Dir, process.Env, process.Stderr = m.directory, []string{}, &output
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := process.Start(); err != nil {
		t.Fatalf("%v: run this test with `scripts/compat chains`", err)
	}
	stop := func() {
		_ = process.Process.Kill()
		_ = process.Wait()
	}
	t.Cleanup(stop)
	for deadline := time.Now().Add(patience); ; time.Sleep(20 * time.Millisecond) {
		err := errors.Join(connect(m.clientAddress, own), connect(m.peerAddress, own))
		if err == nil {
			return m
		}
		if time.Now().After(deadline) {
			stop()
			t.Fatalf("the member does not start: %v\n%s", err, &output)
		}
	}
}

// connect presents a chain, and waits for a response.
func connect(address string, c chain) error {
	present := func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &c.presented, nil }
	conn, err := tls.Dial("tcp", address, &tls.Config{InsecureSkipVerify: true, GetClientCertificate: present})
	if err != nil {
		return err
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(patience))
	// After a rejection, the write can fail. The read then returns the alert.
	_, _ = io.WriteString(conn, "GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
	_, err = conn.Read(make([]byte, 1))
	return err
}

// portAccepts returns the verdict of a member on the chain of a client or a peer.
func portAccepts(t *testing.T, address string, c chain) bool {
	err := connect(address, c)
	if alert := (*net.OpError)(nil); err != nil && !(errors.As(err, &alert) && alert.Op == "remote error") {
		t.Fatalf("neither a response nor an alert: %v", err)
	}
	return err == nil
}

// commandAccepts returns the verdict of the command line, and therefore of the Rust client, on the chain of a server.
func (m member) commandAccepts(t *testing.T, c chain, asSystemCAs bool) bool {
	var hasRequest atomic.Bool
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		hasRequest.Store(true)
		w.Header().Set("Content-Type", "application/problem+json")
		w.WriteHeader(http.StatusBadRequest)
		_, _ = fmt.Fprint(w, `{"status":400,"code":"invalid_request"}`)
	}))
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.Listener = tls.NewListener(server.Listener, &tls.Config{
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return &c.presented, nil },
	})
	server.Start()
	defer server.Close()

	file := filepath.Join(m.directory, "trusted.pem")
	write(t, file, asPEM("CERTIFICATE", slices.Concat(m.own.trusted, c.trusted)...))
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	command := exec.CommandContext(ctx, os.Getenv("METCD"), "get", "k", "--timeout=60s", "--endpoints=https://"+server.Listener.Addr().String())
	command.Env = []string{"METCD_CACERT=" + file}
	if asSystemCAs {
		command.Env = []string{"SSL_CERT_FILE=" + file}
	}
	output, _ := command.CombinedOutput()
	if !hasRequest.Load() && !strings.Contains(string(output), "the server certificate") {
		t.Fatalf("neither a request nor a rejection: %s", output)
	}
	return hasRequest.Load()
}
