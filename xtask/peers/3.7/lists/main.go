// The callers of the benchmark's row `store-lists`. They share one client, as those in an API server do.
//
// Usage: lists ENDPOINT CALLERS KEYS FILE. Each line of the file has the first key and the end of a range with KEYS keys.
package main

import (
	"context"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	if len(os.Args) != 5 {
		log.Fatal("usage: lists ENDPOINT CALLERS KEYS FILE")
	}
	callers := must(strconv.Atoi(os.Args[2]))
	keys := must(strconv.Atoi(os.Args[3]))
	lines := must(os.ReadFile(os.Args[4]))
	client := must(clientv3.New(clientv3.Config{Endpoints: os.Args[1:2]}))

	ranges := make(chan string)
	var running sync.WaitGroup
	for range callers {
		running.Go(func() {
			for line := range ranges {
				list(client, line, keys)
			}
		})
	}

	for line := range strings.Lines(string(lines)) {
		ranges <- strings.TrimSpace(line)
	}
	close(ranges)
	running.Wait()
}

func list(client *clientv3.Client, line string, keys int) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	first, end, _ := strings.Cut(line, " ")
	response := must(client.Get(ctx, first, clientv3.WithRange(end)))
	if len(response.Kvs) != keys {
		log.Fatalf("the range %s has %d keys, not %d", line, len(response.Kvs), keys)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
