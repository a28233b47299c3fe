package main

import (
	"cmp"
	"slices"
	"time"
)

const (
	slowThreshold = 100 * time.Millisecond
	bucketWidth   = 100 * time.Millisecond
	reportedGaps  = 100
)

// report is the output. Latency is measured from the due time. A failed update counts with the time until its error.
type report struct {
	Updates      int            `json:"updates"`
	Failures     int            `json:"failures"`
	Slow         int            `json:"over_100_ms"`
	P50Ms        float64        `json:"p50_ms"`
	P99Ms        float64        `json:"p99_ms"`
	P999Ms       float64        `json:"p999_ms"`
	MaxMs        float64        `json:"max_ms"`
	WatchErrors  int            `json:"watch_errors"`
	WatchDelayMs float64        `json:"watch_delay_max_ms"`
	Errors       map[string]int `json:"errors"`
	Gaps         []gap          `json:"gaps"`
	Buckets      []bucket       `json:"buckets"`
}

// gap is an interval without a successful update.
type gap struct {
	StartS  float64 `json:"start_s"`
	LengthS float64 `json:"length_s"`
}

// bucket describes the updates that were due within 100 ms. Empty buckets are omitted.
type bucket struct {
	StartS float64 `json:"start_s"`
	P50Ms  float64 `json:"p50_ms"`
	MaxMs  float64 `json:"max_ms"`
}

func milliseconds(d time.Duration) float64 {
	return float64(d.Microseconds()) / 1000
}

// percentile requires sorted latencies.
func percentile(latencies []time.Duration, percent float64) float64 {
	if len(latencies) == 0 {
		return 0
	}
	return milliseconds(latencies[min(int(float64(len(latencies))*percent/100), len(latencies)-1)])
}

func summarize(samples []sample, duration time.Duration) report {
	r := report{Updates: len(samples), Errors: map[string]int{}, Gaps: longestGaps(samples, duration), Buckets: []bucket{}}
	var all []time.Duration
	byBucket := make([][]time.Duration, duration/bucketWidth+1)
	for _, s := range samples {
		latency := s.completed - s.due
		all = append(all, latency)
		byBucket[s.due/bucketWidth] = append(byBucket[s.due/bucketWidth], latency)
		if latency > slowThreshold {
			r.Slow++
		}
		if s.err != nil {
			r.Failures++
			r.Errors[s.err.Error()]++
		}
	}
	slices.Sort(all)
	r.P50Ms, r.P99Ms, r.P999Ms, r.MaxMs = percentile(all, 50), percentile(all, 99), percentile(all, 99.9), percentile(all, 100)
	for i, latencies := range byBucket {
		if len(latencies) > 0 {
			slices.Sort(latencies)
			r.Buckets = append(r.Buckets, bucket{(time.Duration(i) * bucketWidth).Seconds(), percentile(latencies, 50), percentile(latencies, 100)})
		}
	}
	return r
}

// longestGaps returns the longest gaps first. A gap can begin at the start of the measurement or last until its end.
func longestGaps(samples []sample, duration time.Duration) []gap {
	successes := []time.Duration{0}
	for _, s := range samples {
		if s.err == nil {
			successes = append(successes, s.completed)
		}
	}
	slices.Sort(successes)
	if successes[len(successes)-1] < duration {
		successes = append(successes, duration)
	}
	var gaps []gap
	for i, end := range successes[1:] {
		gaps = append(gaps, gap{successes[i].Seconds(), (end - successes[i]).Seconds()})
	}
	slices.SortFunc(gaps, func(a, b gap) int { return cmp.Compare(b.LengthS, a.LengthS) })
	return gaps[:min(len(gaps), reportedGaps)]
}
