package contract

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// jsonSend posts a body with the form content type, like curl -d. header is a list of names and values.
func jsonSend(ctx context.Context, t *testing.T, s *server, path, body string, header ...string) *http.Response {
	t.Helper()
	req, err := http.NewRequestWithContext(ctx, "POST", s.url+path, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatalf("%s %s: %v", path, body, err)
	}
	t.Cleanup(func() { _ = resp.Body.Close() })
	return resp
}

// jsonObject reads the next document of a body without rounding numbers.
func jsonObject(t *testing.T, body io.Reader) map[string]any {
	t.Helper()
	decoder := json.NewDecoder(body)
	decoder.UseNumber()
	var document map[string]any
	if err := decoder.Decode(&document); err != nil {
		t.Fatalf("want a JSON object: %v", err)
	}
	return document
}

// jsonPost returns the status and the document of a unary call.
func jsonPost(ctx context.Context, t *testing.T, s *server, path, body string, header ...string) (int, map[string]any) {
	t.Helper()
	resp := jsonSend(ctx, t, s, path, body, header...)
	return resp.StatusCode, jsonObject(t, resp.Body)
}

// jsonAnswers expects status 200 and this document with sorted keys, ignoring the header.
func jsonAnswers(ctx context.Context, t *testing.T, s *server, path, body, want string, header ...string) {
	t.Helper()
	status, document := jsonPost(ctx, t, s, path, body, header...)
	delete(document, "header")
	if got, _ := json.Marshal(document); status != 200 || string(got) != want {
		t.Errorf("%s %.200s\n got %d %.300s\nwant 200 %.300s", path, body, status, got, want)
	}
}

// jsonRefuses expects an HTTP status, a gRPC code and, if given, the complete message.
func jsonRefuses(ctx context.Context, t *testing.T, s *server, path, body string, status int, code, message string, header ...string) {
	t.Helper()
	got, document := jsonPost(ctx, t, s, path, body, header...)
	if got != status || fmt.Sprint(document["code"]) != code || message != "" && document["message"] != message {
		t.Errorf("%s %.200s\n got %d %v\nwant %d, code %s, message %q", path, body, got, document, status, code, message)
	}
}

// jsonResults reads a stream line by line and returns each result without its header.
func jsonResults(t *testing.T, resp *http.Response) func() string {
	t.Helper()
	if resp.StatusCode != 200 {
		t.Fatalf("the stream began with status %d", resp.StatusCode)
	}
	lines := bufio.NewReader(resp.Body)
	return func() string {
		t.Helper()
		line, err := lines.ReadString('\n')
		if err != nil {
			t.Fatalf("the stream ended: %v", err)
		}
		result, ok := jsonObject(t, strings.NewReader(line))["result"].(map[string]any)
		if !ok || result["header"] == nil {
			t.Fatalf("a message is a result with a header: %s", line)
		}
		delete(result, "header")
		text, _ := json.Marshal(result)
		return string(text)
	}
}

func TestJSONOmitsDefaultValues(t *testing.T) {
	ctx, s := start(t)
	for _, call := range []struct{ path, body, want string }{
		{"/v3/kv/put", `{"key":"YQ==","value":"/+8="}`, `{}`},
		{"/v3/kv/put", `{"key":"ZW1wdHk="}`, `{}`},
		{"/v3/kv/range", `{"key":"YQ=="}`, `{"count":"1","kvs":[{"create_revision":"2","key":"YQ==","mod_revision":"2","value":"/+8=","version":"1"}]}`},
		{"/v3/kv/range", `{"key":"ZW1wdHk="}`, `{"count":"1","kvs":[{"create_revision":"3","key":"ZW1wdHk=","mod_revision":"3","version":"1"}]}`},
		{"/v3/kv/range", `{"key":"bm9uZQ=="}`, `{}`},
		{"/v3/kv/range", `{"key":"AA==","range_end":"AA==","count_only":true}`, `{"count":"2"}`},
		{"/v3/kv/deleterange", `{"key":"bm9uZQ=="}`, `{}`},
		{"/v3/kv/txn", `{"compare":[{"key":"YQ==","version":"7"}],"success":[{"request_put":{"key":"YQ=="}}]}`, `{}`},
		{"/v3/kv/txn", `{"compare":[{"key":"YQ==","version":"1"}]}`, `{"succeeded":true}`},
		{"/v3/lease/leases", `{}`, `{}`},
		{"/v3/lease/timetolive", `{"ID":"7"}`, `{"ID":"7","TTL":"-1"}`},
		{"/v3/maintenance/alarm", `{}`, `{}`},
	} {
		jsonAnswers(ctx, t, s, call.path, call.body, call.want)
	}
}

func TestJSONHeadersAreStringsOfDigits(t *testing.T) {
	ctx, s := start(t)
	_, document := jsonPost(ctx, t, s, "/v3/kv/put", `{"key":"YQ=="}`)
	header, _ := document["header"].(map[string]any)
	for _, field := range []string{"cluster_id", "member_id", "revision", "raft_term"} {
		text, _ := header[field].(string)
		if n, err := strconv.ParseUint(text, 10, 64); err != nil || n == 0 {
			t.Errorf("%s is a string of digits: %v", field, header)
		}
	}
}

func TestJSONReadsEachWayOfWritingAField(t *testing.T) {
	ctx, s := start(t)
	for _, key := range []string{"a", "b", "~~?"} {
		if _, err := s.Put(ctx, &pb.PutRequest{Key: []byte(key)}); err != nil {
			t.Fatal(err)
		}
	}
	last := `{"count":"3","kvs":[{"create_revision":"4","key":"fn4/","mod_revision":"4","version":"1"}],"more":true}`
	for name, body := range map[string]string{
		"names":            `{"key":"AA==","range_end":"AA==","limit":"1","sort_order":"DESCEND","sort_target":"MOD"}`,
		"numbers":          `{"key":"AA==","range_end":"AA==","limit":1,"sort_order":2,"sort_target":3}`,
		"camel case":       `{"key":"AA==","rangeEnd":"AA==","limit":"1","sortOrder":"DESCEND","sortTarget":"MOD"}`,
		"no padding":       `{"key":"AA","range_end":"AA","limit":"1","sort_order":"DESCEND","sort_target":"MOD"}`,
		"null is absent":   `{"key":"AA==","range_end":"AA==","limit":"1","sort_order":"DESCEND","sort_target":"MOD","revision":null,"count_only":null}`,
		"unknown, ignored": `{"key":"AA==","range_end":"AA==","limit":"1","sort_order":"DESCEND","sort_target":"MOD","new":{"a":[1,null]},"x":"y"}`,
	} {
		t.Run(name, func(t *testing.T) { jsonAnswers(ctx, t, s, "/v3/kv/range", body, last) })
	}
	one := `{"count":"1","kvs":[{"create_revision":"4","key":"fn4/","mod_revision":"4","version":"1"}]}`
	t.Run("standard alphabet", func(t *testing.T) { jsonAnswers(ctx, t, s, "/v3/kv/range", `{"key":"fn4/"}`, one) })
	t.Run("URL alphabet", func(t *testing.T) { jsonAnswers(ctx, t, s, "/v3/kv/range", `{"key":"fn4_"}`, one) })
}

func TestJSONNeedsNeitherContentTypeNorBody(t *testing.T) {
	ctx, s := start(t)
	for _, contentType := range []string{"", "application/json", "text/plain", "application/octet-stream"} {
		jsonAnswers(ctx, t, s, "/v3/kv/range", `{"key":"YQ=="}`, `{}`, "Content-Type", contentType)
	}
	jsonAnswers(ctx, t, s, "/v3/lease/leases", "", `{}`)
	jsonRefuses(ctx, t, s, "/v3/kv/range", "", 400, "3", "etcdserver: key is not provided")
}

func TestJSONKnowsOnlyPostAndItsOwnPaths(t *testing.T) {
	ctx, s := start(t)
	// Not "/v4/kv/range": in metcd that is a key.
	for _, path := range []string{"/v3/", "/v3/kv", "/v3/kv/ranges", "/v3/kv/range/x"} {
		if resp := jsonSend(ctx, t, s, path, `{}`); resp.StatusCode != 404 {
			t.Errorf("POST %s: %d, want 404", path, resp.StatusCode)
		}
	}
	for _, method := range []string{"GET", "PUT", "DELETE"} {
		req, _ := http.NewRequestWithContext(ctx, method, s.url+"/v3/kv/range", nil)
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		_ = resp.Body.Close()
		if resp.StatusCode != 501 {
			t.Errorf("%s /v3/kv/range: %d, want 501", method, resp.StatusCode)
		}
	}
}

func TestJSONErrorsHaveCodeMessageAndStatus(t *testing.T) {
	ctx, s := start(t)
	jsonAnswers(ctx, t, s, "/v3/lease/grant", `{"ID":"7","TTL":"600"}`, `{"ID":"7","TTL":"600"}`)
	for _, call := range []struct {
		path, body    string
		status        int
		code, message string
	}{
		{"/v3/kv/range", `{"key":"YQ==","revision":"99"}`, 400, "11", "etcdserver: mvcc: required revision is a future revision"},
		{"/v3/kv/range", `{"key":"YQ==","sort_order":9}`, 400, "3", "etcdserver: invalid sort option"},
		{"/v3/lease/grant", `{"ID":"7","TTL":"600"}`, 400, "9", "etcdserver: lease already exists"},
		{"/v3/lease/revoke", `{"ID":"8"}`, 404, "5", "etcdserver: requested lease not found"},
		{"/v3/cluster/member/remove", `{"ID":"8"}`, 404, "5", "etcdserver: member not found"},
		{"/v3/auth/authenticate", `{"name":"a","password":"b"}`, 400, "9", "etcdserver: authentication is not enabled"},
		{"/v3/kv/range", `{"key":`, 400, "3", ""},
		{"/v3/kv/range", `[]`, 400, "3", ""},
		{"/v3/kv/range", `{"key":"!"}`, 400, "3", ""},
		{"/v3/kv/range", `{"key":"YQ==","limit":"many"}`, 400, "3", ""},
		{"/v3/kv/range", `{"key":"YQ==","limit":9223372036854775808}`, 400, "3", ""},
	} {
		jsonRefuses(ctx, t, s, call.path, call.body, call.status, call.code, call.message)
	}
}

func TestJSONWatchOutlivesTheRequestBody(t *testing.T) {
	ctx, s := start(t)
	next := jsonResults(t, jsonSend(ctx, t, s, "/v3/watch", `{"create_request":{"key":"YQ==","start_revision":"2"}}`))
	if got := next(); got != `{"created":true}` {
		t.Fatalf("first comes created, and watch 0 has no watch_id: %s", got)
	}
	for _, call := range []struct{ path, body, want string }{
		{"/v3/kv/put", `{"key":"YQ==","value":"MQ=="}`,
			`{"events":[{"kv":{"create_revision":"2","key":"YQ==","mod_revision":"2","value":"MQ==","version":"1"}}]}`},
		{"/v3/kv/deleterange", `{"key":"YQ=="}`,
			`{"events":[{"kv":{"key":"YQ==","mod_revision":"3"},"type":"DELETE"}]}`},
	} {
		if status, _ := jsonPost(ctx, t, s, call.path, call.body); status != 200 {
			t.Fatalf("%s: %d", call.path, status)
		}
		if got := next(); got != call.want {
			t.Fatalf("after %s\n got %s\nwant %s", call.path, got, call.want)
		}
	}
}

func TestJSONKeepaliveEndsAfterItsLastAnswer(t *testing.T) {
	ctx, s := start(t)
	jsonAnswers(ctx, t, s, "/v3/lease/grant", `{"ID":"7","TTL":"600"}`, `{"ID":"7","TTL":"600"}`)
	resp := jsonSend(ctx, t, s, "/v3/lease/keepalive", `{"ID":"7"} {"ID":8}`+"\n"+`{"ID":7}`)
	next := jsonResults(t, resp)
	for _, want := range []string{`{"ID":"7","TTL":"600"}`, `{"ID":"8"}`, `{"ID":"7","TTL":"600"}`} {
		if got := next(); got != want {
			t.Errorf("got %s, want %s (one response per request, no TTL for a missing lease)", got, want)
		}
	}
	if rest, err := io.ReadAll(resp.Body); err != nil || len(rest) > 0 {
		t.Errorf("the stream must close after the last response: %q, %v", rest, err)
	}
}

func TestJSONStreamsSendEachMessageAsOneChunk(t *testing.T) {
	ctx, s := start(t)
	conn, err := net.Dial("tcp", s.url[len("http://"):])
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if deadline, ok := ctx.Deadline(); ok {
		_ = conn.SetDeadline(deadline)
	}
	body := `{"create_request":{"key":"YQ=="}}`
	fmt.Fprintf(conn, "POST /v3/watch HTTP/1.1\r\nHost: %s\r\nContent-Length: %d\r\n\r\n%s", s.url[len("http://"):], len(body), body)
	stream := bufio.NewReader(conn)
	for line := "-"; line != "\r\n"; {
		if line, err = stream.ReadString('\n'); err != nil {
			t.Fatalf("no response: %v", err)
		}
	}
	for range 3 {
		size, err := stream.ReadString('\n')
		if err != nil {
			t.Fatalf("the stream ended: %v", err)
		}
		n, err := strconv.ParseInt(strings.TrimSpace(size), 16, 32)
		if err != nil {
			t.Fatalf("a chunk begins with its size: %q", size)
		}
		chunk := make([]byte, n+2)
		if _, err := io.ReadFull(stream, chunk); err != nil {
			t.Fatal(err)
		}
		text := string(chunk[:n])
		if !json.Valid(chunk[:n]) || !strings.HasPrefix(text, `{"result":{`) || strings.Index(text, "\n") != len(text)-1 {
			t.Errorf("a chunk is one message and a newline: %q", text)
		}
		if _, err := s.Put(ctx, &pb.PutRequest{Key: []byte("a")}); err != nil {
			t.Fatal(err)
		}
	}
}

func TestJSONAuthErrorsHaveHTTPStatuses(t *testing.T) {
	ctx, s := start(t)
	for _, call := range []struct{ path, body string }{
		{"/v3/auth/user/add", `{"name":"root","password":"r"}`},
		{"/v3/auth/user/add", `{"name":"guest","password":"g"}`},
		{"/v3/auth/role/add", `{"name":"root"}`},
		{"/v3/auth/user/grant", `{"user":"root","role":"root"}`},
		{"/v3/auth/enable", ``},
	} {
		jsonAnswers(ctx, t, s, call.path, call.body, `{}`)
	}
	_, login := jsonPost(ctx, t, s, "/v3/auth/authenticate", `{"name":"guest","password":"g"}`)
	token, _ := login["token"].(string)
	jsonRefuses(ctx, t, s, "/v3/kv/range", `{"key":"YQ=="}`, 400, "3", "etcdserver: user name is empty")
	jsonRefuses(ctx, t, s, "/v3/kv/range", `{"key":"YQ=="}`, 401, "16", "etcdserver: invalid auth token", "Authorization", "nonsense")
	jsonRefuses(ctx, t, s, "/v3/kv/range", `{"key":"YQ=="}`, 403, "7", "etcdserver: permission denied", "Authorization", token)

	resp := jsonSend(ctx, t, s, "/v3/lease/keepalive", `{"ID":"7"}`, "Authorization", "nonsense")
	failure, _ := jsonObject(t, resp.Body)["error"].(map[string]any)
	if resp.StatusCode != 401 || failure["message"] != "etcdserver: invalid auth token" {
		t.Errorf("a stream that fails immediately must have an error status and an error object: %d %v", resp.StatusCode, failure)
	}
}

func TestVersionAndHealthAreForProbes(t *testing.T) {
	ctx, s := start(t)
	get := func(path string) map[string]any {
		t.Helper()
		req, _ := http.NewRequestWithContext(ctx, "GET", s.url+path, nil)
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		if resp.StatusCode != 200 {
			t.Errorf("GET %s: %d", path, resp.StatusCode)
		}
		return jsonObject(t, resp.Body)
	}
	version := get("/version")
	for _, field := range []string{"etcdserver", "etcdcluster"} {
		text, _ := version[field].(string)
		isRelease(t, text)
	}
	if health := get("/health")["health"]; health != "true" && health != true {
		t.Errorf("health is true: %v", health)
	}
}

// isRelease expects exactly three integers separated by dots, the format that clients parse.
func isRelease(t *testing.T, version string) {
	t.Helper()
	parts := strings.Split(version, ".")
	for _, part := range parts {
		if _, err := strconv.ParseUint(part, 10, 16); err != nil {
			t.Errorf("%q is not a version of integers: %v", version, err)
		}
	}
	if len(parts) != 3 || parts[0] != "3" {
		t.Errorf("%q is not 3.x.y", version)
	}
}
