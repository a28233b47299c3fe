package oracle

import (
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// accounts holds the credentials of the users.
type accounts struct {
	*generator
	passwords map[string]string
	enabled   bool
}

func (a *accounts) user() string {
	return pick(a.generator, "root", "alice", "alice", "bob", "bob", "nobody")
}

func (a *accounts) role() string {
	return pick(a.generator, "root", "readers", "writers", "writers", "none")
}

func auth(method, path string, request, answer proto.Message) call {
	return unary("Auth/"+method, "auth/"+path, request, answer)
}

// manage returns an Auth call and the update to record if it succeeds.
func (a *accounts) manage() (call, func()) {
	nothing := func() {}
	user, role := a.user(), a.role()
	// The root role is built in and has all permissions.
	limited := pick(a.generator, "readers", "writers", "writers", "none")
	key := a.key()
	// Use a fixed range end, because etcd loses permissions that share a start key.
	var end []byte
	if len(key) == 1 {
		end = []byte{0}
	}
	switch a.IntN(20) {
	case 0, 1:
		request := &pb.AuthUserAddRequest{Name: user, Password: pick(a.generator, "one", "two")}
		if a.one(4) {
			request.Options = &authpb.UserAddOptions{NoPassword: a.one(2)}
		}
		if a.one(20) {
			request.Name = ""
		}
		return auth("UserAdd", "user/add", request, &pb.AuthUserAddResponse{}), func() {
			if !request.Options.GetNoPassword() {
				a.passwords[user] = request.Password
			}
		}
	case 2:
		return auth("UserDelete", "user/delete", &pb.AuthUserDeleteRequest{Name: user}, &pb.AuthUserDeleteResponse{}), func() { delete(a.passwords, user) }
	case 3:
		request := &pb.AuthUserChangePasswordRequest{Name: user, Password: pick(a.generator, "one", "two")}
		return auth("UserChangePassword", "user/changepw", request, &pb.AuthUserChangePasswordResponse{}), func() { a.passwords[user] = request.Password }
	case 4, 5, 6:
		return auth("UserGrantRole", "user/grant", &pb.AuthUserGrantRoleRequest{User: user, Role: role}, &pb.AuthUserGrantRoleResponse{}), nothing
	case 7:
		return auth("UserRevokeRole", "user/revoke", &pb.AuthUserRevokeRoleRequest{Name: user, Role: role}, &pb.AuthUserRevokeRoleResponse{}), nothing
	case 8:
		return auth("UserGet", "user/get", &pb.AuthUserGetRequest{Name: user}, &pb.AuthUserGetResponse{}), nothing
	case 9:
		if a.one(2) {
			return auth("RoleList", "role/list", &pb.AuthRoleListRequest{}, &pb.AuthRoleListResponse{}), nothing
		}
		return auth("UserList", "user/list", &pb.AuthUserListRequest{}, &pb.AuthUserListResponse{}), nothing
	case 10, 11:
		return auth("RoleAdd", "role/add", &pb.AuthRoleAddRequest{Name: limited}, &pb.AuthRoleAddResponse{}), nothing
	case 12:
		return auth("RoleDelete", "role/delete", &pb.AuthRoleDeleteRequest{Role: limited}, &pb.AuthRoleDeleteResponse{}), nothing
	case 13:
		return auth("RoleGet", "role/get", &pb.AuthRoleGetRequest{Role: role}, &pb.AuthRoleGetResponse{}), nothing
	case 14, 15, 16:
		permission := &authpb.Permission{PermType: authpb.Permission_Type(a.IntN(3)), Key: key, RangeEnd: end}
		request := &pb.AuthRoleGrantPermissionRequest{Name: limited, Perm: permission}
		return auth("RoleGrantPermission", "role/grant", request, &pb.AuthRoleGrantPermissionResponse{}), nothing
	case 17:
		request := &pb.AuthRoleRevokePermissionRequest{Role: limited, Key: key, RangeEnd: end}
		return auth("RoleRevokePermission", "role/revoke", request, &pb.AuthRoleRevokePermissionResponse{}), nothing
	case 18:
		return auth("AuthStatus", "status", &pb.AuthStatusRequest{}, &pb.AuthStatusResponse{}), nothing
	}
	if a.enabled && a.one(3) {
		return auth("AuthDisable", "disable", &pb.AuthDisableRequest{}, &pb.AuthDisableResponse{}), func() { a.enabled = false }
	}
	return auth("AuthEnable", "enable", &pb.AuthEnableRequest{}, &pb.AuthEnableResponse{}), func() { a.enabled = true }
}

// signIn gets new tokens from both servers. In etcd, each permission change invalidates existing tokens.
func (p *pair) signIn(a *accounts, user string) string {
	p.t.Helper()
	password, known := a.passwords[user]
	if !a.enabled || !known {
		return ""
	}
	request := &pb.AuthenticateRequest{Name: user, Password: password}
	if !p.same(auth("Authenticate", "authenticate", request, &pb.AuthenticateResponse{})).ok {
		return ""
	}
	return user
}

func TestPermissionsMatchEtcd(t *testing.T) {
	p := start(t)
	seed := number(t, "ORACLE_SEED", 1)
	t.Logf("ORACLE_SEED=%d", seed)
	a := &accounts{newGenerator(seed), map[string]string{}, false}
	a.passwords["root"] = "root"
	for _, c := range []call{
		auth("UserAdd", "user/add", &pb.AuthUserAddRequest{Name: "root", Password: "root"}, &pb.AuthUserAddResponse{}),
		auth("RoleAdd", "role/add", &pb.AuthRoleAddRequest{Name: "root"}, &pb.AuthRoleAddResponse{}),
		auth("UserGrantRole", "user/grant", &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}, &pb.AuthUserGrantRoleResponse{}),
	} {
		p.same(c)
	}
	for range number(t, "ORACLE_REQUESTS", 2000) / 4 {
		c, done := a.manage()
		manager := "root"
		if a.one(8) {
			manager = a.user()
		}
		c.user = p.signIn(a, manager)
		if a.one(2) {
			c.body = a.asJSON(c.requests)
		}
		if p.same(c).ok {
			done()
		}
		c = a.call()
		c.user = p.signIn(a, a.user())
		if c.method != "etcdserverpb.Lease/LeaseLeases" {
			a.learn(p.same(c))
		}
	}
}
