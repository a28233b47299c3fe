package oracle

import (
	"bytes"
	"encoding/json"
	"math/rand/v2"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// Few keys cause collisions. etcd's sort is stable only for up to twelve keys.
var keys = []string{"\x00", "a", "a\x00", "a/", "a/1", "a/2", "b", "b/1", "z", "\xff", "\xff\xff"}

// generator produces mostly valid and some invalid requests.
type generator struct {
	*rand.Rand
	// The last value that etcd reported.
	revision, compacted int64
	// Allows ignore_value and ignore_lease in a transaction. It then has no deletes, because etcd crashes if such a put follows a delete.
	keeps bool
}

func newGenerator(seed uint64) *generator {
	return &generator{Rand: rand.New(rand.NewPCG(seed, 0)), revision: 1}
}

func (g *generator) learn(a answer) {
	g.revision = max(g.revision, a.revision)
}

// one is true once in n times.
func (g *generator) one(n int) bool {
	return g.IntN(n) == 0
}

func pick[T any](g *generator, values ...T) T {
	return values[g.IntN(len(values))]
}

func (g *generator) key() []byte {
	if g.one(60) {
		return nil
	}
	return []byte(pick(g, keys...))
}

// end returns an optional range end. Some ranges are inverted.
func (g *generator) end(key []byte) []byte {
	switch g.IntN(8) {
	case 0:
		return []byte{0}
	case 1, 2:
		return []byte(pick(g, keys...))
	case 3:
		if len(key) > 0 && key[len(key)-1] < 0xff {
			prefix := append([]byte{}, key...)
			prefix[len(prefix)-1]++
			return prefix
		}
	}
	return nil
}

func (g *generator) value() []byte {
	switch g.IntN(20) {
	case 0:
		return nil
	case 1:
		return []byte("\x00\xff/+ü\"\n")
	case 2:
		return []byte(strings.Repeat("x", g.IntN(5000)))
	}
	return []byte(pick(g, "1", "2", "3", "ab", "abc"))
}

// lease usually returns no lease. Lease 9 never exists.
func (g *generator) lease() int64 {
	if g.one(3) {
		return pick[int64](g, 1, 2, 3, 1<<40, 1<<62, 9, -1)
	}
	return 0
}

// past returns a read revision, usually the current one and sometimes an invalid one.
func (g *generator) past() int64 {
	switch g.IntN(10) {
	case 0, 1, 2:
		return g.compacted + g.Int64N(g.revision-g.compacted+1)
	case 3:
		return pick(g, g.compacted, g.compacted-1, g.revision, g.revision+1, 1, 1<<62)
	}
	return 0
}

func (g *generator) bound() int64 {
	if g.one(8) {
		return pick(g, g.Int64N(g.revision+2), g.revision-3, -1)
	}
	return 0
}

func (g *generator) get() *pb.RangeRequest {
	request := &pb.RangeRequest{
		Key: g.key(), Revision: max(0, g.past()), Serializable: g.one(3), KeysOnly: g.one(6), CountOnly: g.one(8),
		MinModRevision: g.bound(), MaxModRevision: g.bound(), MinCreateRevision: g.bound(), MaxCreateRevision: g.bound(),
	}
	request.RangeEnd = g.end(request.Key)
	if g.one(3) {
		request.Limit = pick[int64](g, 1, 2, 3, 5, 100, -1, 1<<62)
	}
	if g.one(3) {
		request.SortOrder = pb.RangeRequest_SortOrder(g.IntN(3))
		request.SortTarget = pb.RangeRequest_SortTarget(g.IntN(5))
		if request.SortOrder == pb.RangeRequest_NONE && request.Limit > 0 {
			// etcd applies the limit before it sorts.
			request.SortTarget = pb.RangeRequest_KEY
		}
	}
	if g.one(100) {
		request.SortOrder = pick[pb.RangeRequest_SortOrder](g, 3, -1)
	}
	if g.one(100) {
		request.SortTarget = pick[pb.RangeRequest_SortTarget](g, 5, -1)
	}
	return request
}

func (g *generator) put() *pb.PutRequest {
	request := &pb.PutRequest{Key: g.key(), Value: g.value(), Lease: g.lease(), PrevKv: g.one(3)}
	if g.one(8) {
		request.IgnoreValue = true
		if !g.one(6) {
			request.Value = nil
		}
	}
	if g.one(8) {
		request.IgnoreLease = true
		if !g.one(6) {
			request.Lease = 0
		}
	}
	return request
}

func (g *generator) delete() *pb.DeleteRangeRequest {
	request := &pb.DeleteRangeRequest{Key: g.key(), PrevKv: g.one(3)}
	request.RangeEnd = g.end(request.Key)
	return request
}

func (g *generator) compare() *pb.Compare {
	compare := &pb.Compare{Key: g.key(), Result: pb.Compare_CompareResult(g.IntN(4)), Target: pb.Compare_CompareTarget(g.IntN(5))}
	if g.one(4) {
		compare.RangeEnd = g.end(compare.Key)
	}
	number := pick(g, 0, 1, 2, g.revision, g.Int64N(g.revision+1), -1)
	kind := int(compare.Target)
	if g.one(20) {
		kind = g.IntN(6)
	}
	switch kind {
	case 0:
		compare.TargetUnion = &pb.Compare_Version{Version: number}
	case 1:
		compare.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: number}
	case 2:
		compare.TargetUnion = &pb.Compare_ModRevision{ModRevision: number}
	case 3:
		compare.TargetUnion = &pb.Compare_Value{Value: g.value()}
	case 4:
		compare.TargetUnion = &pb.Compare_Lease{Lease: g.lease()}
	}
	return compare
}

func (g *generator) txn(depth int) *pb.TxnRequest {
	txn := &pb.TxnRequest{Success: g.branch(depth), Failure: g.branch(depth)}
	for range g.IntN(3) {
		txn.Compare = append(txn.Compare, g.compare())
	}
	return txn
}

func (g *generator) branch(depth int) []*pb.RequestOp {
	ops := make([]*pb.RequestOp, g.IntN(4))
	for i := range ops {
		op := &pb.RequestOp{}
		switch kind := g.IntN(20); {
		case kind < 7:
			op.Request = &pb.RequestOp_RequestRange{RequestRange: g.get()}
		case kind < 13:
			put := g.put()
			put.IgnoreValue, put.IgnoreLease = put.IgnoreValue && g.keeps, put.IgnoreLease && g.keeps
			op.Request = &pb.RequestOp_RequestPut{RequestPut: put}
		case kind < 16 && !g.keeps:
			op.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: g.delete()}
		case kind < 19 && depth > 0:
			op.Request = &pb.RequestOp_RequestTxn{RequestTxn: g.txn(depth - 1)}
		case !g.one(5):
			op.Request = &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0}}}
		}
		ops[i] = op
	}
	return ops
}

func (g *generator) leaseCall() call {
	id := pick[int64](g, 1, 2, 3, 1<<40, 1<<62, 9)
	switch g.IntN(8) {
	case 0, 1, 2:
		// The TTLs differ enough to keep the expiry order fixed. The TTL of lease 9 is too large.
		ttl := map[int64]int64{1: 30_000, 2: 90_000, 3: 60_000, 1 << 40: 120_000, 1 << 62: 9_000_000_000, 9: 9_000_000_001}[id]
		return unary("Lease/LeaseGrant", "lease/grant", &pb.LeaseGrantRequest{ID: id, TTL: ttl}, &pb.LeaseGrantResponse{})
	case 3:
		return unary("Lease/LeaseRevoke", pick(g, "lease/revoke", "kv/lease/revoke"), &pb.LeaseRevokeRequest{ID: id}, &pb.LeaseRevokeResponse{})
	case 4:
		request := &pb.LeaseTimeToLiveRequest{ID: id, Keys: g.one(2)}
		return unary("Lease/LeaseTimeToLive", pick(g, "lease/timetolive", "kv/lease/timetolive"), request, &pb.LeaseTimeToLiveResponse{})
	case 5:
		return unary("Lease/LeaseLeases", pick(g, "lease/leases", "kv/lease/leases"), &pb.LeaseLeasesRequest{}, &pb.LeaseLeasesResponse{})
	}
	c := unary("Lease/LeaseKeepAlive", "lease/keepalive", &pb.LeaseKeepAliveRequest{ID: id}, &pb.LeaseKeepAliveResponse{})
	for range g.IntN(3) {
		c.requests = append(c.requests, &pb.LeaseKeepAliveRequest{ID: pick[int64](g, 1, 2, 3, 0, -1)})
	}
	return c
}

func unary(method, path string, request, answer proto.Message) call {
	return call{method: "etcdserverpb." + method, path: "/v3/" + path, requests: []proto.Message{request}, answer: answer}
}

// compact waits for physical compaction, because etcd removes overwritten changes of the last revision asynchronously.
func (g *generator) compact() call {
	g.compacted += g.Int64N(g.revision - g.compacted + 1)
	return unary("KV/Compact", "kv/compaction", &pb.CompactionRequest{Revision: g.compacted, Physical: true}, &pb.CompactionResponse{})
}

// call generates any request except an effective compaction.
func (g *generator) call() call {
	var c call
	switch kind := g.IntN(100); {
	case kind < 25:
		c = unary("KV/Put", "kv/put", g.put(), &pb.PutResponse{})
	case kind < 45:
		c = unary("KV/Range", "kv/range", g.get(), &pb.RangeResponse{})
	case kind < 50:
		request := g.get()
		if request.SortOrder == pb.RangeRequest_NONE {
			// etcd returns duplicate pairs in this case.
			request.SortTarget = pb.RangeRequest_KEY
		}
		return unary("KV/RangeStream", "", request, &pb.RangeStreamResponse{})
	case kind < 58:
		c = unary("KV/DeleteRange", "kv/deleterange", g.delete(), &pb.DeleteRangeResponse{})
	case kind < 82:
		g.keeps = g.one(3)
		c = unary("KV/Txn", "kv/txn", g.txn(2), &pb.TxnResponse{})
	case kind < 98:
		c = g.leaseCall()
	default:
		request := &pb.CompactionRequest{Revision: pick(g, g.revision+1000, g.compacted-1, -1)}
		if g.compacted > 0 {
			request.Revision = pick(g, request.Revision, g.compacted, 0)
		}
		c = unary("KV/Compact", "kv/compaction", request, &pb.CompactionResponse{})
	}
	if g.one(2) {
		c.body = g.asJSON(c.requests)
	}
	return c
}

// asJSON encodes requests in one of the valid notations, or corrupts them.
func (g *generator) asJSON(requests []proto.Message) string {
	options := protojson.MarshalOptions{UseProtoNames: !g.one(4), UseEnumNumbers: g.one(4), EmitUnpopulated: g.one(4)}
	var text bytes.Buffer
	for _, request := range requests {
		document, err := options.Marshal(request)
		if err == nil {
			// The whitespace differs between builds.
			err = json.Compact(&text, document)
		}
		if err != nil {
			panic(err)
		}
	}
	_, isKeepAlive := requests[0].(*pb.LeaseKeepAliveRequest)
	if isKeepAlive || !g.one(12) {
		// etcd reports no error for malformed JSON in a stream.
		return text.String()
	}
	return g.spoil(text.String())
}

func (g *generator) spoil(text string) string {
	inner := strings.TrimSuffix(strings.TrimPrefix(text, "{"), "}")
	if inner != "" {
		inner = "," + inner
	}
	at := g.IntN(len(text))
	switch g.IntN(8) {
	case 0:
		return `{"unknown":{"a":[1,null]}` + inner + "}"
	case 1:
		return text + " trailing"
	case 2:
		return text[:at] + text[at+1:]
	case 3:
		return text[:at]
	case 4:
		return strings.ReplaceAll(text, `"`, `'`)
	case 5:
		return `{"key":"YQ"` + inner + "}"
	case 6:
		return strings.ReplaceAll(strings.ReplaceAll(text, "+", "-"), "=", "")
	}
	return strings.ReplaceAll(text, `:"1"`, `:`+pick(g, "1", "1.0", "1e0", "1.5", "true", "[]", `"x"`, `" 1"`, "99999999999999999999"))
}
