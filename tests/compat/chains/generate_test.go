package chains

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"fmt"
	"math/big"
	seeded "math/rand/v2"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"
)

// draft is a certificate before its signature.
type draft struct {
	x509.Certificate
	key *ecdsa.PrivateKey
	// isForged selects a signature by another key than that of the issuer.
	isForged bool
	// edit changes the signed fields, for certificates that Go does not create.
	edit func(fields []asn1.RawValue) []asn1.RawValue
}

// A trait is a deviation of one certificate from a plain, valid chain.
type trait struct {
	name string
	// weight is the relative frequency.
	weight int
	apply  func(*draft)
}

// The traits that the comparison refers to.
const (
	expired         = "expired"
	notYetValid     = "not yet valid"
	unknownCritical = "unknown critical extension"
	explicitPolicy  = "requireExplicitPolicy"
	negativeSerial  = "negative serial number"
	hostlessURI     = "URI without a host"
	version1        = "version 1"
	isCA            = "CA:TRUE"
	anyUsage        = "anyExtendedKeyUsage"
	criticalPolicy  = "critical policies"
	uriConstraint   = "constraint for URIs"
	oddConstraint   = "constraint for an other name"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func usages(list ...x509.ExtKeyUsage) func(*draft) {
	return func(d *draft) { d.ExtKeyUsage = list }
}

func pathLength(limit int) func(*draft) {
	return func(d *draft) { d.MaxPathLen, d.MaxPathLenZero = limit, limit == 0 }
}

func extension(oid asn1.ObjectIdentifier, isCritical bool, value string) func(*draft) {
	return func(d *draft) {
		d.ExtraExtensions = append(d.ExtraExtensions, pkix.Extension{Id: oid, Critical: isCritical, Value: []byte(value)})
	}
}

func network(text string) []*net.IPNet {
	_, parsed, _ := net.ParseCIDR(text)
	return []*net.IPNet{parsed}
}

var traits = []trait{
	{"pathlen:0", 12, pathLength(0)},
	{"pathlen:1", 6, pathLength(1)},
	{"pathlen:2", 2, pathLength(2)},
	{isCA, 10, func(d *draft) { d.IsCA = true }},
	{"CA:FALSE", 3, func(d *draft) { d.IsCA = false }},
	{"no basicConstraints", 3, func(d *draft) { d.IsCA, d.BasicConstraintsValid = false, false }},
	{"no keyUsage", 3, func(d *draft) { d.KeyUsage = 0 }},
	{"no keyCertSign", 6, func(d *draft) { d.KeyUsage = x509.KeyUsageDigitalSignature | x509.KeyUsageCRLSign }},
	{"serverAuth", 4, usages(x509.ExtKeyUsageServerAuth)},
	{"clientAuth", 4, usages(x509.ExtKeyUsageClientAuth)},
	{"both usages", 3, usages(x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth)},
	{"codeSigning", 2, usages(x509.ExtKeyUsageCodeSigning)},
	{anyUsage, 3, usages(x509.ExtKeyUsageAny)},
	{"constraint for its domain", 4, func(d *draft) { d.PermittedDNSDomains, d.PermittedDNSDomainsCritical = []string{"kv.example"}, true }},
	{"constraint for another domain", 2, func(d *draft) { d.PermittedDNSDomains = []string{"other.example"} }},
	{"constraint against one host", 2, func(d *draft) { d.ExcludedDNSDomains = []string{"b.kv.example"} }},
	{"constraint for its network", 4, func(d *draft) { d.PermittedIPRanges = network("127.0.0.0/8") }},
	{"constraint for IPv6", 1, func(d *draft) { d.PermittedIPRanges = network("::1/128") }},
	{"constraint against its network", 2, func(d *draft) { d.ExcludedIPRanges = network("127.0.0.0/24") }},
	{uriConstraint, 2, func(d *draft) { d.PermittedURIDomains = []string{"kv.example"} }},
	// One permitted subtree, with the registered ID 1.2.3.
	{oddConstraint, 2, extension(asn1.ObjectIdentifier{2, 5, 29, 30}, true, "\x30\x08\xa0\x06\x30\x04\x88\x02\x2a\x03")},
	{"wildcard", 3, func(d *draft) { d.DNSNames = append(d.DNSNames, "*.kv.example") }},
	{"foreign name", 2, func(d *draft) { d.DNSNames = append(d.DNSNames, "a.foreign.example") }},
	{"other address", 1, func(d *draft) { d.IPAddresses = []net.IP{{127, 0, 1, 1}} }},
	{"URI", 2, func(d *draft) { d.URIs = append(d.URIs, must(url.Parse("spiffe://kv.example/a"))) }},
	{hostlessURI, 2, func(d *draft) { d.URIs = append(d.URIs, must(url.Parse("urn:kv:a"))) }},
	{expired, 3, func(d *draft) { d.NotAfter = time.Now().Add(-24 * time.Hour) }},
	{notYetValid, 1, func(d *draft) { d.NotBefore = time.Now().Add(24 * time.Hour) }},
	{unknownCritical, 2, extension(asn1.ObjectIdentifier{1, 2, 3, 4}, true, "\x05\x00")},
	{"unknown extension", 1, extension(asn1.ObjectIdentifier{1, 2, 3, 5}, false, "\x05\x00")},
	{criticalPolicy, 3, extension(asn1.ObjectIdentifier{2, 5, 29, 32}, true, "\x30\x06\x30\x04\x06\x02\x2a\x03")},
	{explicitPolicy, 2, extension(asn1.ObjectIdentifier{2, 5, 29, 36}, false, "\x30\x03\x80\x01\x00")},
	{"forged", 2, func(d *draft) { d.isForged = true }},
	// The fields start with the version and the serial number, and end with the extensions.
	{version1, 3, func(d *draft) {
		d.edit = func(fields []asn1.RawValue) []asn1.RawValue { return fields[1:7] }
	}},
	{negativeSerial, 1, func(d *draft) {
		d.edit = func(fields []asn1.RawValue) []asn1.RawValue {
			fields[1] = asn1.RawValue{Tag: asn1.TagInteger, Bytes: []byte{0xff}}
			return fields
		}
	}},
}

// node describes one certificate.
type node struct {
	// name selects the subject, and key the key. Two certificates of one CA share both.
	name, key int
	// issuer is the position of the issuer in the plan. A root is its own issuer.
	issuer                 int
	isTrusted, isPresented bool
	traits                 []string
}

// plan has the certificates of one seed. Issuers come first, and the leaf is last.
type plan struct {
	seed  int
	nodes []node
}

func drawTrait(random *seeded.Rand) string {
	for {
		if candidate := traits[random.IntN(len(traits))]; random.IntN(12) < candidate.weight {
			return candidate.name
		}
	}
}

func isConstraint(trait string) bool {
	return strings.HasPrefix(trait, "constraint")
}

func generate(seed int) plan {
	random := seeded.New(seeded.NewPCG(uint64(seed), 0))
	oneIn := func(count int) bool { return random.IntN(count) == 0 }
	nodes := []node{{isTrusted: !oneIn(30), isPresented: oneIn(5)}}
	issuer := 0
	for range []int{0, 0, 1, 1, 1, 2, 2, 3}[random.IntN(8)] {
		next := node{name: len(nodes), key: len(nodes), issuer: issuer, isTrusted: oneIn(10), isPresented: !oneIn(30)}
		if oneIn(10) {
			// A CA that has changed its key.
			next.name = nodes[issuer].name
		}
		issuer = len(nodes)
		nodes = append(nodes, next)
	}
	if oneIn(4) {
		// A second certificate of one CA, with other traits, gives a second path.
		nodes = append(nodes, nodes[random.IntN(len(nodes))])
	}
	nodes = append(nodes, node{name: len(nodes), key: len(nodes), issuer: issuer, isTrusted: oneIn(20)})
	for range 1 + random.IntN(4) {
		changed, name := &nodes[random.IntN(len(nodes))], drawTrait(random)
		if name == isCA {
			changed = &nodes[len(nodes)-1]
		}
		// The encoded constraint would overwrite the other constraints of its certificate.
		conflicts := func(other string) bool {
			return other == name || isConstraint(other) && isConstraint(name) && (other == oddConstraint || name == oddConstraint)
		}
		if !slices.ContainsFunc(changed.traits, conflicts) {
			changed.traits = append(changed.traits, name)
		}
	}
	return plan{seed, nodes}
}

func (p plan) String() string {
	lines := []string{fmt.Sprint("seed ", p.seed)}
	for position, n := range p.nodes {
		lines = append(lines, fmt.Sprintf("  %d: %+v", position, n))
	}
	return strings.Join(lines, "\n")
}

// chain has the certificates of a plan in DER.
type chain struct {
	presented tls.Certificate
	trusted   [][]byte
}

func newKey() *ecdsa.PrivateKey {
	return must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
}

func (p plan) build() chain {
	var built chain
	var drafts []*draft
	keys := map[int]*ecdsa.PrivateKey{}
	for position, n := range p.nodes {
		if keys[n.key] == nil {
			keys[n.key] = newKey()
		}
		d := &draft{key: keys[n.key], Certificate: x509.Certificate{
			SerialNumber: big.NewInt(int64(position + 1)), Subject: pkix.Name{CommonName: fmt.Sprintf("%d-%d", p.seed, n.name)},
			NotBefore: time.Now().Add(-48 * time.Hour), NotAfter: time.Now().Add(2400 * time.Hour),
			BasicConstraintsValid: true, IsCA: true, MaxPathLen: -1, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageDigitalSignature,
		}}
		isLeaf := position == len(p.nodes)-1
		if isLeaf {
			d.IsCA, d.KeyUsage, d.DNSNames, d.IPAddresses = false, x509.KeyUsageDigitalSignature, []string{"a.kv.example"}, []net.IP{{127, 0, 0, 1}}
		}
		for _, t := range traits {
			if slices.Contains(n.traits, t.name) {
				t.apply(d)
			}
		}
		if !d.IsCA {
			pathLength(-1)(d)
		}
		drafts = append(drafts, d)
		encoded := d.sign(drafts[n.issuer])
		if n.isTrusted {
			built.trusted = append(built.trusted, encoded)
		}
		if n.isPresented || isLeaf {
			built.presented.Certificate = slices.Insert(built.presented.Certificate, 0, encoded)
			built.presented.PrivateKey = d.key
		}
	}
	return built
}

func (d *draft) sign(issuer *draft) []byte {
	key := issuer.key
	if d.isForged {
		key = newKey()
	}
	encoded := must(x509.CreateCertificate(rand.Reader, &d.Certificate, &x509.Certificate{Subject: issuer.Subject}, d.key.Public(), key))
	if d.edit == nil {
		return encoded
	}
	var parts struct {
		Fields    []asn1.RawValue
		Algorithm asn1.RawValue
		Signature asn1.BitString
	}
	must(asn1.Unmarshal(encoded, &parts))
	parts.Fields = d.edit(parts.Fields)
	digest := sha256.Sum256(must(asn1.Marshal(parts.Fields)))
	signature := must(ecdsa.SignASN1(rand.Reader, key, digest[:]))
	parts.Signature = asn1.BitString{Bytes: signature, BitLength: 8 * len(signature)}
	return must(asn1.Marshal(parts))
}

func asPEM(kind string, blocks ...[]byte) (text []byte) {
	for _, block := range blocks {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: block})...)
	}
	return text
}
