package oracle

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// call is a request in either protocol.
type call struct {
	method string // gRPC name, such as etcdserverpb.KV/Range
	path   string // JSON path, such as /v3/kv/range
	// One message, or several of a stream.
	requests []proto.Message
	answer   proto.Message
	// The request body if the call uses JSON.
	body string
	// The caller, if any.
	user string
}

func (c call) String() string {
	if c.body != "" {
		return c.path + " " + c.body
	}
	var texts []string
	for _, request := range c.requests {
		texts = append(texts, fmt.Sprintf("{%v}", request))
	}
	return c.method + " " + strings.Join(texts, " ")
}

// isStream reports whether a call has a streaming response.
func (c call) isStream() bool {
	return c.method == "etcdserverpb.Lease/LeaseKeepAlive" || c.method == "etcdserverpb.KV/RangeStream"
}

// answer is a response as comparable text, with its revision.
type answer struct {
	text     string
	revision int64
	ok       bool
}

type server struct {
	conn *grpc.ClientConn
	url  string // http://HOST:PORT
	// Tokens by user.
	tokens map[string]string
}

// connect waits for a server that is still starting.
func connect(ctx context.Context, t *testing.T, url string) *server {
	t.Helper()
	conn, err := grpc.NewClient(url[len("http://"):], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	for {
		_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("ready")}, grpc.WaitForReady(true))
		if err == nil {
			return &server{conn, url, map[string]string{}}
		}
		if status.Code(err) != codes.Unavailable || ctx.Err() != nil {
			t.Fatalf("%s does not respond: %v", url, err)
		}
		// The server can listen before it is ready.
		time.Sleep(20 * time.Millisecond)
	}
}

func (s *server) ask(ctx context.Context, c call) answer {
	if c.body != "" {
		return s.post(ctx, c)
	}
	if c.user != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", s.tokens[c.user])
	}
	var messages []proto.Message
	var err error
	if c.isStream() {
		messages, err = s.stream(ctx, c)
	} else {
		message := c.answer.ProtoReflect().New().Interface()
		messages, err = []proto.Message{message}, s.conn.Invoke(ctx, "/"+c.method, c.requests[0], message)
	}
	if err != nil {
		refusal := status.Convert(err)
		if refusal.Code() == codes.Unimplemented {
			return answer{text: "Unimplemented"}
		}
		return answer{text: fmt.Sprintf("%s %q", refusal.Code(), refusal.Message())}
	}
	var documents []any
	for _, message := range messages {
		if signedIn, ok := message.(*pb.AuthenticateResponse); ok {
			s.tokens[c.requests[0].(*pb.AuthenticateRequest).Name] = signedIn.Token
			signedIn.Token = "some"
		}
		text, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(message)
		if err != nil {
			return answer{text: err.Error()}
		}
		documents = append(documents, decode(text))
	}
	return c.normal("OK", documents)
}

func (s *server) stream(ctx context.Context, c call) ([]proto.Message, error) {
	stream, err := s.conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, "/"+c.method)
	if err != nil {
		return nil, err
	}
	for _, request := range c.requests {
		// The next read reports the error.
		if stream.SendMsg(request) != nil {
			break
		}
	}
	_ = stream.CloseSend()
	whole := &pb.RangeResponse{}
	var messages []proto.Message
	for {
		message := c.answer.ProtoReflect().New().Interface()
		if err := stream.RecvMsg(message); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, err
		}
		if piece, ok := message.(*pb.RangeStreamResponse); ok {
			// Each server chooses its own chunk boundaries.
			proto.Merge(whole, piece.RangeResponse)
			messages = []proto.Message{whole}
		} else {
			messages = append(messages, message)
			if len(messages) == len(c.requests) {
				break
			}
		}
	}
	return messages, nil
}

func (s *server) post(ctx context.Context, c call) answer {
	request, err := http.NewRequestWithContext(ctx, "POST", s.url+c.path, strings.NewReader(c.body))
	if err != nil {
		return answer{text: err.Error()}
	}
	if c.user != "" {
		request.Header.Set("Authorization", s.tokens[c.user])
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return answer{text: err.Error()}
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return answer{text: err.Error()}
	}
	var documents []any
	for line := range bytes.Lines(body) {
		documents = append(documents, decode(line))
	}
	return c.normal(response.Status, documents)
}

func decode(text []byte) any {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	var document any
	if err := decoder.Decode(&document); err != nil {
		return fmt.Sprintf("%v: %.200s", err, text)
	}
	return document
}

// normal removes the member's identity and the documented differences.
func (c call) normal(status string, documents []any) answer {
	a := answer{ok: status == "OK" || strings.HasPrefix(status, "200")}
	for i := range documents {
		document, ok := documents[i].(map[string]any)
		if !ok {
			continue
		}
		if result, ok := document["result"].(map[string]any); ok {
			document = result
		}
		if header, ok := document["header"].(map[string]any); ok {
			_, _ = fmt.Sscan(fmt.Sprint(header["revision"]), &a.revision)
			for _, id := range []string{"cluster_id", "member_id", "raft_term"} {
				if header[id] != nil {
					header[id] = "some"
				}
			}
		}
		if failure, ok := document["error"].(map[string]any); ok {
			// A message of a stream.
			document = failure
			documents[i] = document
		}
		if document["code"] != nil {
			documents[i] = refusal(document)
		}
		// etcd lists leases by expiry and their keys in undefined order.
		for _, field := range []string{"leases", "keys"} {
			if list, ok := document[field].([]any); ok {
				slices.SortFunc(list, func(a, b any) int { return strings.Compare(fmt.Sprint(a), fmt.Sprint(b)) })
			}
		}
		if document["authRevision"] != nil {
			// etcd counts a repeated permission grant as a change.
			document["authRevision"] = "some"
		}
		if document["grantedTTL"] != nil && document["TTL"] != nil {
			document["TTL"] = "remaining TTL"
		}
		for _, request := range c.requests {
			if keysOnly(request) {
				withoutLeases(document)
			}
		}
	}
	text, _ := json.Marshal(documents)
	a.text = status + " " + string(text)
	return a
}

// refusal returns the code and, except for JSON parser errors, the message.
func refusal(document map[string]any) string {
	message := fmt.Sprint(document["message"])
	if !strings.HasPrefix(message, "etcdserver: ") {
		message = "JSON parser error"
	}
	return fmt.Sprintf("%v %s", document["code"], message)
}

// keysOnly reports whether etcd omits lease IDs, which metcd includes.
func keysOnly(request proto.Message) bool {
	return strings.Contains(strings.ReplaceAll(fmt.Sprint(request), " ", ""), "keys_only:true")
}

func withoutLeases(value any) {
	switch value := value.(type) {
	case map[string]any:
		delete(value, "lease")
		for _, field := range value {
			withoutLeases(field)
		}
	case []any:
		for _, element := range value {
			withoutLeases(element)
		}
	}
}
