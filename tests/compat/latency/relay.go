package main

import (
	"net"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

// timer sleeps with the precision of the kernel. The timers of an idle Go program are up to 1 ms late, which is the entire delay of a link.
type timer struct {
	descriptor int
	file       *os.File
}

func newTimer() timer {
	descriptor := must(unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC))
	return timer{descriptor, os.NewFile(uintptr(descriptor), "timer")}
}

func (t timer) sleepUntil(due time.Time) {
	if remaining := time.Until(due); remaining > 0 {
		check(unix.TimerfdSettime(t.descriptor, 0, &unix.ItimerSpec{Value: unix.NsecToTimespec(int64(remaining))}, nil))
		must(t.file.Read(make([]byte, 8)))
	}
}

type segment struct {
	due   time.Time
	bytes []byte
}

// forward keeps reading while data is delayed, so that the delay does not limit the bandwidth.
func forward(source, target net.Conn, delay time.Duration) {
	segments := make(chan segment, 1024)
	go func() {
		defer close(segments)
		buffer := make([]byte, 1<<16)
		for count, err := source.Read(buffer); err == nil; count, err = source.Read(buffer) {
			segments <- segment{time.Now().Add(delay), slices.Clone(buffer[:count])}
		}
	}()
	clock := newTimer()
	for segment := range segments {
		clock.sleepUntil(segment.due)
		// After an error, the other direction closes the source.
		_, _ = target.Write(segment.bytes)
	}
	clock.file.Close()
	target.Close()
}

// relay delays the connections from the public address of a member to its own one.
func relay(public, own string) {
	listener := must(net.Listen("tcp", public))
	for {
		peer := must(listener.Accept())
		if member, err := net.Dial("tcp", own); err != nil {
			peer.Close()
		} else {
			go forward(peer, member, *roundTrip/2)
			go forward(member, peer, *roundTrip/2)
		}
	}
}
