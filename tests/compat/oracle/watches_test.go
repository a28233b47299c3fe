package oracle

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protojson"
)

// watches holds the watches of one round, on one stream per server.
type watches struct {
	p           *pair
	g           *generator
	cancel      context.CancelFunc
	etcd, other *session
	open        []*watch
}

// watch is a watch that both servers have created.
type watch struct {
	id      int64
	request *pb.WatchCreateRequest
	// The start revision is compacted, so the watch is canceled immediately.
	compacted bool
	// Revision of the last expected event.
	last int64
}

// session is a watch stream with the received events of each watch.
type session struct {
	stream   pb.Watch_WatchClient
	messages chan *pb.WatchResponse
	told     map[int64][]string
	last     map[int64]int64
	ended    map[int64]bool
}

func (p *pair) watch(g *generator) *watches {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.ctx, 2*time.Minute)
	w := &watches{p: p, g: g, cancel: cancel, etcd: p.session(ctx, p.etcd), other: p.session(ctx, p.other)}
	for range 1 + g.IntN(5) {
		w.create()
	}
	return w
}

func (p *pair) session(ctx context.Context, s *server) *session {
	p.t.Helper()
	stream, err := pb.NewWatchClient(s.conn).Watch(ctx)
	if err != nil {
		p.t.Fatal(err)
	}
	// Larger than one round, so that the client never blocks a server.
	messages := make(chan *pb.WatchResponse, 1<<16)
	go func() {
		defer close(messages)
		for {
			message, err := stream.Recv()
			if err != nil {
				return
			}
			messages <- message
		}
	}()
	return &session{stream, messages, map[int64][]string{}, map[int64]int64{}, map[int64]bool{}}
}

func (g *generator) watch() *pb.WatchCreateRequest {
	request := &pb.WatchCreateRequest{Key: g.key(), PrevKv: g.one(2), Fragment: g.one(4)}
	request.RangeEnd = g.end(request.Key)
	if g.one(2) {
		request.StartRevision = pick(g, g.past(), g.compacted, g.compacted+1, g.compacted-1, g.revision, g.revision+1, g.revision+20)
	}
	if request.StartRevision > g.revision+100 {
		request.StartRevision = 0
	}
	for _, filter := range []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT, pb.WatchCreateRequest_NODELETE} {
		if g.one(8) {
			request.Filters = append(request.Filters, filter)
		}
	}
	if g.one(4) {
		request.WatchId = pick[int64](g, 1, 2, 7, -5)
	}
	return request
}

// create waits for each response before the next request, like etcd's client.
func (w *watches) create() {
	w.p.t.Helper()
	request := w.g.watch()
	var answers []*pb.WatchResponse
	for _, session := range []*session{w.etcd, w.other} {
		err := session.stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}})
		if err != nil {
			w.p.t.Fatal(err)
		}
		answers = append(answers, w.next(session, func(m *pb.WatchResponse) bool { return m.Created }))
	}
	w.p.compare(fmt.Sprintf("watch {%v}", request), described(answers[0]), described(answers[1]))
	if created := answers[0]; !created.Canceled {
		compacted := request.StartRevision > 0 && request.StartRevision < w.g.compacted
		w.open = append(w.open, &watch{id: created.WatchId, request: request, compacted: compacted})
	}
}

// next reads messages until one matches.
func (w *watches) next(s *session, isIt func(*pb.WatchResponse) bool) *pb.WatchResponse {
	w.p.t.Helper()
	for message := range s.messages {
		if isIt(message) {
			return message
		}
		s.note(message)
	}
	name := "etcd"
	if s == w.other {
		name = "the server under test"
	}
	w.p.t.Fatalf("the watch stream of %s closed or timed out", name)
	return nil
}

func described(m *pb.WatchResponse) string {
	return fmt.Sprintf("id %d, created %t, canceled %t (%q), compacted %d, at %d",
		m.WatchId, m.Created, m.Canceled, m.CancelReason, m.CompactRevision, m.GetHeader().GetRevision())
}

// note records events independently of message boundaries.
func (s *session) note(m *pb.WatchResponse) {
	for _, event := range m.Events {
		text, _ := protojson.Marshal(event)
		s.told[m.WatchId] = append(s.told[m.WatchId], string(text))
		s.last[m.WatchId] = event.Kv.ModRevision
	}
	if m.Canceled {
		m.Header = nil
		s.told[m.WatchId] = append(s.told[m.WatchId], described(m))
		s.ended[m.WatchId] = true
	}
}

func (r *watch) sees(key []byte, kind mvccpb.Event_EventType) bool {
	start, end := string(r.request.Key), string(r.request.RangeEnd)
	if start == "" {
		start = "\x00"
	}
	inside := string(key) >= start && (end == "\x00" || string(key) < end)
	if end == "" {
		inside = string(key) == start
	}
	unwanted := pb.WatchCreateRequest_NOPUT
	if kind == mvccpb.DELETE {
		unwanted = pb.WatchCreateRequest_NODELETE
	}
	return inside && !slices.Contains(r.request.Filters, unwanted)
}

// finish changes a key of each watch, waits for those events, and compares all events.
func (w *watches) finish() {
	w.p.t.Helper()
	defer w.cancel()
	for _, watch := range w.open {
		for watch.request.StartRevision > w.g.revision+1 {
			w.mark([]byte("a"))
		}
	}
	for _, watch := range w.open {
		key := watch.request.Key
		if len(key) == 0 {
			key = []byte{0}
		}
		w.mark(key)
	}
	for _, watch := range w.open {
		for _, session := range []*session{w.etcd, w.other} {
			for !session.ended[watch.id] && (watch.compacted || session.last[watch.id] < watch.last) {
				w.next(session, func(m *pb.WatchResponse) bool { session.note(m); return true })
			}
		}
		what := fmt.Sprintf("events of watch %d {%v}", watch.id, watch.request)
		want, got := w.etcd.told[watch.id], w.other.told[watch.id]
		for len(want) > 1 && len(got) > 1 && want[0] == got[0] {
			want, got = want[1:], got[1:]
		}
		w.p.compare(what, strings.Join(want, "\n      "), strings.Join(got, "\n      "))
	}
	w.cancelOne()
}

// mark puts and deletes a key.
func (w *watches) mark(key []byte) {
	w.p.t.Helper()
	put := w.p.same(unary("KV/Put", "", &pb.PutRequest{Key: key, Value: []byte("mark")}, &pb.PutResponse{}))
	w.g.learn(put)
	deleted := w.p.same(unary("KV/DeleteRange", "", &pb.DeleteRangeRequest{Key: key}, &pb.DeleteRangeResponse{}))
	w.g.learn(deleted)
	for _, watch := range w.open {
		if watch.sees(key, mvccpb.PUT) {
			watch.last = put.revision
		}
		if watch.sees(key, mvccpb.DELETE) {
			watch.last = deleted.revision
		}
	}
}

func (w *watches) cancelOne() {
	w.p.t.Helper()
	for _, watch := range w.open {
		if watch.compacted {
			continue
		}
		var answers []string
		for _, session := range []*session{w.etcd, w.other} {
			err := session.stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{
				CancelRequest: &pb.WatchCancelRequest{WatchId: watch.id},
			}})
			if err != nil {
				w.p.t.Fatal(err)
			}
			answers = append(answers, described(w.next(session, func(m *pb.WatchResponse) bool { return m.Canceled })))
		}
		w.p.compare(fmt.Sprintf("cancel watch %d", watch.id), answers[0], answers[1])
		return
	}
}
