package main

import (
	"context"
	"fmt"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	// The unit of the CPU times in /proc.
	tick = 10 * time.Millisecond
	// A member is idle if it uses at most idleCPU in idleTime. etcd pauses for 10 ms between the batches of a compaction.
	idleTime     = time.Second
	idleCPU      = 40 * time.Millisecond
	pollInterval = 100 * time.Millisecond
)

// member reads the usage of the server's process. An error ends the run.
type member struct {
	pid     int
	dataDir string
}

// number returns the field with that index among those after the last occurrence of a label in a file of /proc.
func (m member) number(file, label string, index int) int64 {
	content, err := os.ReadFile(fmt.Sprintf("/proc/%d/%s", m.pid, file))
	if err != nil {
		log.Fatal(err)
	}
	text := string(content)
	number, err := strconv.ParseInt(strings.Fields(text[strings.LastIndex(text, label)+len(label):])[index], 10, 64)
	if err != nil {
		log.Fatal(err)
	}
	return number
}

func (m member) cpuTime() time.Duration {
	const user, system = 11, 12
	return time.Duration(m.number("stat", ")", user)+m.number("stat", ")", system)) * tick
}

func (m member) writtenBytes() int64 { return m.number("io", "\nwrite_bytes:", 0) }

// waitUntilIdle returns after the idle time.
func (m member) waitUntilIdle(ctx context.Context) error {
	const window = int(idleTime / pollInterval)
	var samples []time.Duration
	for ctx.Err() == nil {
		samples = append(samples, m.cpuTime())
		if last := len(samples) - 1; last >= window && samples[last]-samples[last-window] <= idleCPU {
			break
		}
		time.Sleep(pollInterval)
	}
	return ctx.Err()
}

func (m member) diskBytes() int64 { return usedBytes(m.dataDir) }

// storeBytes omits the log and the snapshots. The second directory is that of etcd.
func (m member) storeBytes() int64 {
	return usedBytes(filepath.Join(m.dataDir, "store")) + usedBytes(filepath.Join(m.dataDir, "member", "snap"))
}

// usedBytes skips the files that do not exist anymore.
func usedBytes(directory string) (total int64) {
	_ = filepath.Walk(directory, func(_ string, info fs.FileInfo, err error) error {
		if err == nil {
			total += info.Sys().(*syscall.Stat_t).Blocks * 512
		}
		return nil
	})
	return total
}
