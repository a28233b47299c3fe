package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// runSteps reads pairs of lines. The first line has a number of writes and a limit of their rate, where 0 is no limit. The second line ends
// the step early. Each step prints its rate as JSON.
func runSteps() error {
	l, err := newLoad(context.Background(), nil)
	if err != nil {
		return err
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var count, rate int64
		if _, err := fmt.Sscan(lines.Text(), &count, &rate); err != nil {
			return fmt.Errorf("%q is not a number of writes and a rate: %w", lines.Text(), err)
		}
		var isStopped atomic.Bool
		var step sync.WaitGroup
		step.Go(func() {
			if err := l.step(count, rate, &isStopped); err != nil {
				log.Fatal(err)
			}
		})
		lines.Scan()
		isStopped.Store(true)
		step.Wait()
	}
	return nil
}

// step writes the objects in turn, and continues after the last object of the previous step.
func (l *load) step(count, rate int64, isStopped *atomic.Bool) error {
	var next, done atomic.Int64
	var group sync.WaitGroup
	start, failures := time.Now(), make([]error, writers)
	for client := range writers {
		group.Go(func() {
			for failures[client] == nil && !isStopped.Load() {
				number := next.Add(1) - 1
				if number >= count {
					return
				}
				if rate > 0 {
					time.Sleep(time.Until(start.Add(time.Duration(number) * time.Second / time.Duration(rate))))
				}
				failures[client] = l.put(context.Background(), int((l.written+number)%int64(*objects)))
				done.Add(1)
			}
		})
	}
	group.Wait()
	if err := errors.Join(failures...); err != nil {
		return err
	}
	l.written += done.Load()
	return json.NewEncoder(os.Stdout).Encode(float64(done.Load()) / time.Since(start).Seconds())
}
