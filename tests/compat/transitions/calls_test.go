package transitions

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	_ "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"
)

// requests has the request of each method that needs fields. On a healthy member, each has the same result in any order and any number
// of times. Changes therefore concern something that is missing or already exists. Lease 1 holds the lock "held".
var requests = map[string]string{
	"Range":                `key: "k"`,
	"RangeStream":          `key: "k"`,
	"Put":                  `key: "k"`,
	"DeleteRange":          `key: "missing"`,
	"Txn":                  `success {request_put {key: "k"}}`,
	"Compact":              `revision: 1000000`,
	"Watch":                `create_request {key: "idle"}`,
	"LeaseGrant":           `TTL: 3600`,
	"LeaseRevoke":          `ID: 99`,
	"LeaseKeepAlive":       `ID: 1`,
	"LeaseTimeToLive":      `ID: 1`,
	"MemberAdd":            `peerURLs: "invalid"`,
	"MemberRemove":         `ID: 99`,
	"MemberUpdate":         `ID: 99 peerURLs: "http://127.0.0.1:1"`,
	"MemberPromote":        `ID: 99`,
	"MemberList":           `linearizable: true`,
	"MoveLeader":           `targetID: 99`,
	"Authenticate":         `name: "root" password: "` + password + `"`,
	"UserAdd":              `name: "app" options {no_password: true}`,
	"UserGet":              `name: "app"`,
	"UserDelete":           `name: "missing"`,
	"UserChangePassword":   `name: "missing" password: "` + password + `"`,
	"UserGrantRole":        `user: "missing" role: "app"`,
	"UserRevokeRole":       `name: "missing" role: "app"`,
	"RoleAdd":              `name: "app"`,
	"RoleGet":              `role: "app"`,
	"RoleDelete":           `role: "missing"`,
	"RoleGrantPermission":  `name: "missing" perm {key: "k"}`,
	"RoleRevokePermission": `role: "missing" key: "k"`,
	"Lock":                 `name: "held" lease: 2`,
	"Unlock":               `key: "missing/1"`,
	"Campaign":             `name: "held" lease: 3`,
	"Proclaim":             `leader {name: "missing" key: "missing/1" rev: 1 lease: 1}`,
	"Leader":               `name: "held"`,
	"Observe":              `name: "held"`,
	"Resign":               `leader {name: "missing" key: "missing/1" rev: 1 lease: 1}`,
}

// endless calls stay open on a healthy member.
var endless = []string{"Watch", "LeaseKeepAlive", "Lock", "Campaign", "Observe"}

// local calls need no quorum, or have a request that is rejected without one.
var local = []string{"Status", "Hash", "HashKV", "Snapshot", "Defragment", "Downgrade", "MemberAdd"}

// methods has each method of etcd's API, by its name without the service.
var methods = func() map[string]protoreflect.MethodDescriptor {
	all := map[string]protoreflect.MethodDescriptor{}
	for _, name := range []protoreflect.FullName{"etcdserverpb", "v3lockpb", "v3electionpb"} {
		protoregistry.GlobalFiles.RangeFilesByPackage(name, func(file protoreflect.FileDescriptor) bool {
			for service := range file.Services().Len() {
				list := file.Services().Get(service).Methods()
				for method := range list.Len() {
					all[string(list.Get(method).Name())] = list.Get(method)
				}
			}
			return true
		})
	}
	return all
}()

// call is a method whose headers were sent.
type call struct {
	method protoreflect.MethodDescriptor
	stream grpc.ClientStream
	err    error
}

func open(ctx context.Context, conn *grpc.ClientConn, name string) call {
	if name == "AuthDisable" {
		// With the token, it would change the other results.
		ctx = metadata.NewOutgoingContext(ctx, nil)
	}
	method := methods[name]
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, fmt.Sprintf("/%s/%s", method.Parent().FullName(), name))
	return call{method, stream, err}
}

// finish sends the request, and returns the status after all responses.
func (c call) finish(text string) error {
	request := dynamicpb.NewMessage(c.method.Input())
	if err := cmp.Or(prototext.Unmarshal([]byte(text), request), c.err); err != nil {
		return err
	}
	// RecvMsg returns the cause of a failed send.
	_ = c.stream.SendMsg(request)
	if !c.method.IsStreamingClient() {
		_ = c.stream.CloseSend()
	}
	for {
		response := dynamicpb.NewMessage(c.method.Output())
		if err := c.stream.RecvMsg(response); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if canceled := c.method.Output().Fields().ByName("canceled"); canceled != nil && response.Has(canceled) {
			return fmt.Errorf("canceled watch: %v", response)
		}
	}
}

// The outcomes of a call. Each other outcome is the text of an error that clients take as final.
const (
	// served means the result of a healthy member.
	served = "served"
	// continues means that the call is still open, or has a status after which clients retry. Timing decides between both.
	continues = "continues"
	// unsent means that the balancer has not selected the member.
	unsent = "unsent"
)

// errOpen replaces the status of a call that the test has canceled.
var errOpen = errors.New("still open")

func isTemporary(name string, err error) bool {
	// Password hashes have a low priority. On a busy machine, this is their documented timeout.
	if name == "UserChangePassword" && errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests) {
		return true
	}
	return status.Code(err) == codes.Unavailable || status.Code(err) == codes.DeadlineExceeded
}

// outcome classifies a status. healthy is the status of the same call on a healthy member.
func outcome(name string, err, healthy error) string {
	isEndless := slices.Contains(endless, name)
	switch {
	case !isEndless && fmt.Sprint(err) == fmt.Sprint(healthy):
		return served
	case errors.Is(err, errOpen):
		return continues
	case name == "Authenticate":
		// This conversion of the Go client precedes its decision to resume the watches.
		if status.Code(rpctypes.Error(err)) == codes.Unavailable {
			return continues
		}
	case status.Code(err) == codes.Unavailable, !isEndless && isTemporary(name, err):
		return continues
	}
	return fmt.Sprintf("%v: %s", status.Code(err), status.Convert(err).Message())
}
