package main

import (
	"errors"
	"maps"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// errWrongResult marks a broken guarantee. No impairment excuses it, so it is also counted as a kind of its own.
var errWrongResult = errors.New("wrong result")

// tally counts one kind of requests, or of things that clients must keep.
type tally struct {
	Total  int `json:"total"`
	Failed int `json:"failed"`
	// The failures whose error is a compacted revision.
	Compacted int `json:"compacted"`
	// The first error.
	Error string `json:"error"`
}

type report struct {
	mutex    sync.Mutex
	requests map[string]tally
	holdings map[string]tally
}

// request counts a request, which has failed unless err is nil.
func (r *report) request(kind string, err error) {
	r.add(&r.requests, kind, err)
	r.noteWrongResult(err)
}

// holding counts a lease, a watch or the like, which was lost unless err is nil.
func (r *report) holding(kind string, err error) {
	r.add(&r.holdings, kind, err)
	r.noteWrongResult(err)
}

func (r *report) noteWrongResult(err error) {
	if errors.Is(err, errWrongResult) {
		r.add(&r.holdings, "wrong results", err)
	}
}

func (r *report) add(tallies *map[string]tally, kind string, err error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if *tallies == nil {
		*tallies = map[string]tally{}
	}
	counted := (*tallies)[kind]
	counted.Total++
	if err != nil {
		counted.Failed++
		if errors.Is(err, rpctypes.ErrCompacted) {
			counted.Compacted++
		}
		if counted.Error == "" {
			counted.Error = err.Error()
		}
	}
	(*tallies)[kind] = counted
}

func (r *report) copy() map[string]map[string]tally {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return map[string]map[string]tally{"requests": maps.Clone(r.requests), "holdings": maps.Clone(r.holdings)}
}
