package main

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// Renewal interval of a kubelet. The schedule repeats after this time.
	cycle          = 10 * time.Second
	requestTimeout = 10 * time.Second
	// etcd accepts at most 128 operations per transaction.
	createBatch = 128
)

// All servers get the same schedule.
var random = rand.New(rand.NewPCG(1, 1))

// schedule contains the updates of one cycle.
type schedule struct {
	objects []*object
	updates []update
}

type update struct {
	offset time.Duration
	object int
}

// sample is the result of one update. The times are relative to the start of the measurement.
type sample struct {
	due, completed time.Duration
	err            error
}

func kubelets(count int) *schedule {
	s := &schedule{}
	for node := range count {
		s.add(&object{key: fmt.Sprintf("%sleases/kube-node-lease/worker-%d", prefix, node), size: 600})
	}
	return s
}

// add schedules an object at a random phase. Whole milliseconds limit the wake-ups of the generator.
func (s *schedule) add(o *object) {
	phase := time.Duration(random.Int64N(cycle.Milliseconds())) * time.Millisecond
	s.updates = append(s.updates, update{phase, len(s.objects)})
	s.objects = append(s.objects, o)
}

// create writes the first version of all objects and returns the last revision.
func (s *schedule) create(ctx context.Context, client *clientv3.Client) (revision int64, err error) {
	for batch := range slices.Chunk(s.objects, createBatch) {
		var puts []clientv3.Op
		for _, o := range batch {
			puts = append(puts, clientv3.OpPut(o.key, o.value()))
		}
		response, err := client.Txn(ctx).Then(puts...).Commit()
		if err != nil {
			return 0, err
		}
		revision = response.Header.Revision
		for _, o := range batch {
			o.revision.Store(revision)
		}
	}
	return revision, nil
}

// send starts each update when it is due, regardless of the updates in flight (open loop). It returns the samples in the order of their due times.
func (s *schedule) send(clients []*clientv3.Client, duration time.Duration) []sample {
	slices.SortFunc(s.updates, func(a, b update) int { return cmp.Compare(a.offset, b.offset) })
	samples := make([]sample, len(s.updates)*int(duration/cycle+1))
	var inFlight sync.WaitGroup
	start := time.Now()
	for i := range samples {
		next := s.updates[i%len(s.updates)]
		due := time.Duration(i/len(s.updates))*cycle + next.offset
		if due >= duration {
			samples = samples[:i]
			break
		}
		time.Sleep(due - time.Since(start))
		result := &samples[i]
		inFlight.Go(func() {
			ctx, cancel := context.WithDeadline(context.Background(), start.Add(due+requestTimeout))
			defer cancel()
			err := s.objects[next.object].update(ctx, clients[next.object%len(clients)])
			*result = sample{due, time.Since(start), err}
		})
	}
	time.Sleep(duration - time.Since(start))
	inFlight.Wait()
	return samples
}
