// Times look-ups in Go. lookups.py explains the arguments and the output.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"

	"lookup/consistenthash"
	"mandoline"
)

const passes = 10

func main() {
	clerk := must(mandoline.NewClerk(os.Args[1], []string{os.Args[2]}))
	must(0, clerk.Ready(context.Background()))
	tasks := must(strconv.Atoi(os.Args[3]))
	keys := strings.Fields(string(must(os.ReadFile(os.Args[4]))))

	// groupcache itself gives each server 50 points.
	ring := consistenthash.New(50, nil)
	names := make([]string, tasks)
	for number := range names {
		names[number] = fmt.Sprint("task-", number)
	}
	ring.Add(names...)

	route := func(key string) string { return must(clerk.Route(key)).Name }
	for range 7 {
		fmt.Println(measure(route, keys, tasks), measure(ring.Get, keys, tasks))
	}
}

func measure(find func(string) string, keys []string, tasks int) float64 {
	owners := make([]string, len(keys))
	began := cpuNanos()
	for range passes {
		for index, key := range keys {
			owners[index] = find(key)
		}
	}
	nanos := cpuNanos() - began

	reached := map[string]bool{}
	for _, owner := range owners {
		reached[owner] = true
	}
	if len(reached) <= tasks/2 {
		panic("the keys reach too few tasks")
	}
	return float64(nanos) / float64(passes*len(keys))
}

func cpuNanos() int64 {
	var usage syscall.Rusage
	must(0, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return usage.Utime.Nano() + usage.Stime.Nano()
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
