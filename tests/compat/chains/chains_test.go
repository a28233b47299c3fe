// Package chains compares the verdicts of metcd on generated certificate chains with those of Go's verifier, which etcd uses.
// It needs only Go's standard library.
package chains

import (
	"crypto/x509"
	"flag"
	"fmt"
	"maps"
	"slices"
	"testing"
)

const (
	defaultSeeds = "1-400"
	// chainsPerMember bounds the size of a CA file.
	chainsPerMember = 50
)

var seeds = flag.String("seeds", defaultSeeds, "a seed, or a range of seeds")

// exceptions are the traits that only Go rejects. docs/security.md lists them.
var exceptions = []struct {
	name    string
	excuses func(n node, trait string) bool
}{
	{"dates of a trusted CA", func(n node, trait string) bool { return n.isTrusted && (trait == expired || trait == notYetValid) }},
	{"critical extension in the CA file", func(n node, trait string) bool { return n.isTrusted && trait == unknownCritical }},
	{"certificate policies", func(_ node, trait string) bool { return trait == explicitPolicy }},
	{"kind of name that only one side has", func(_ node, trait string) bool { return trait == oddConstraint || trait == hostlessURI }},
	{"encoding", func(_ node, trait string) bool { return trait == negativeSerial }},
}

// without returns the plan without the selected traits.
func (p plan) without(isRemoved func(n node, trait string) bool) plan {
	nodes := slices.Clone(p.nodes)
	for position, n := range nodes {
		nodes[position].traits = slices.DeleteFunc(slices.Clone(n.traits), func(trait string) bool { return isRemoved(n, trait) })
	}
	return plan{p.seed, nodes}
}

// exceptionFor returns the exception without which Go accepts the plan. An excused trait therefore hides no other fault of its chain.
func (p plan) exceptionFor(verify func(chain) error) string {
	for _, exception := range exceptions {
		p = p.without(func(n node, trait string) bool {
			// The dates of a leaf always count.
			isLeaf := n.key == len(p.nodes)-1
			return exception.excuses(n, trait) && !(isLeaf && (trait == expired || trait == notYetValid))
		})
		if verify(p.build()) == nil {
			return exception.name
		}
	}
	return ""
}

// isUnsupported returns whether metcd can reject the plan although Go accepts it, as documented in docs/security.md.
func (p plan) isUnsupported() bool {
	has := func(matches func(trait string) bool) bool {
		return slices.ContainsFunc(p.nodes, func(n node) bool { return slices.ContainsFunc(n.traits, matches) })
	}
	hasAny := func(names ...string) bool {
		return has(func(trait string) bool { return slices.Contains(names, trait) })
	}
	// In version 1, a CA cannot be distinguished from a leaf, unless it is self-signed.
	hasOldIntermediate := slices.ContainsFunc(p.nodes[:len(p.nodes)-1], func(n node) bool {
		return n.key != 0 && slices.Contains(n.traits, version1)
	})
	return hasOldIntermediate || hasAny(uriConstraint) && hasAny("URI") || has(isConstraint) && hasAny(version1, isCA, anyUsage, criticalPolicy)
}

// verifyInGo does what crypto/tls does with the chain of the other side.
func verifyInGo(c chain, usage x509.ExtKeyUsage, host string) error {
	options := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), KeyUsages: []x509.ExtKeyUsage{usage}, DNSName: host}
	options.Roots.AppendCertsFromPEM(asPEM("CERTIFICATE", c.trusted...))
	options.Intermediates.AppendCertsFromPEM(asPEM("CERTIFICATE", c.presented.Certificate[1:]...))
	leaf, err := x509.ParseCertificate(c.presented.Certificate[0])
	if err == nil {
		_, err = leaf.Verify(options)
	}
	return err
}

// verifyPeerInGo adds the rule of metcd that the leaf of a peer also has the usage serverAuth.
func verifyPeerInGo(c chain) error {
	leaf := c.presented.Certificate[:1]
	alone := chain{presented: c.presented, trusted: leaf}
	if err := verifyInGo(alone, x509.ExtKeyUsageServerAuth, ""); err != nil {
		return err
	}
	return verifyClientInGo(c)
}

func verifyClientInGo(c chain) error { return verifyInGo(c, x509.ExtKeyUsageClientAuth, "") }
func verifyServerInGo(c chain) error { return verifyInGo(c, x509.ExtKeyUsageServerAuth, "127.0.0.1") }

// tally counts the kinds of results.
type tally map[string]int

func (results tally) compare(t *testing.T, p plan, c chain, side string, isAccepted bool, verify func(chain) error) {
	err, result := verify(c), ""
	switch {
	case isAccepted && err == nil:
		result = "accepted"
	case !isAccepted && err != nil:
		result = "rejected"
	case isAccepted:
		result = p.exceptionFor(verify)
	case p.isUnsupported():
		result = "unsupported"
	}
	if result == "" {
		t.Errorf("%s: metcd accepts: %v, Go: %v\n%v\nrepeat: scripts/compat chains -seeds %d", side, isAccepted, err, p, p.seed)
	}
	t.Logf("seed %d, %s: %s", p.seed, side, result)
	results[result]++
}

func TestVerdictsMatchGo(t *testing.T) {
	var first, last int
	if count, err := fmt.Sscanf(*seeds, "%d-%d", &first, &last); count == 0 {
		t.Fatalf("-seeds: %v", err)
	}
	var plans []plan
	for seed := first; seed <= max(first, last); seed++ {
		plans = append(plans, generate(seed))
	}
	results := tally{}
	for batch := range slices.Chunk(plans, chainsPerMember) {
		t.Run(fmt.Sprint("from seed ", batch[0].seed), func(t *testing.T) {
			var chains []chain
			for _, p := range batch {
				chains = append(chains, p.build())
			}
			m := startMember(t, chains)
			for position, p := range batch {
				c := chains[position]
				results.compare(t, p, c, "client port", portAccepts(t, m.clientAddress, c), verifyClientInGo)
				results.compare(t, p, c, "peer port", portAccepts(t, m.peerAddress, c), verifyPeerInGo)
				// A process for each chain takes most of the time, so the seeds alternate between both sources of CAs.
				asSystemCAs := p.seed%2 == 0
				side := map[bool]string{false: "--cacert", true: "SSL_CERT_FILE"}[asSystemCAs]
				results.compare(t, p, c, side, m.commandAccepts(t, c, asSystemCAs), verifyServerInGo)
			}
		})
	}
	for _, result := range slices.Sorted(maps.Keys(results)) {
		t.Logf("%5d %s", results[result], result)
	}
	if *seeds != defaultSeeds {
		return
	}
	for _, exception := range exceptions {
		if results[exception.name] == 0 {
			t.Errorf("no chain needs the exception %q: remove it here and in docs/security.md", exception.name)
		}
	}
	if min(results["accepted"], results["rejected"]) < len(plans)/2 {
		t.Errorf("the generated chains are one-sided: %v", results)
	}
}
