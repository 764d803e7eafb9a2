package follow

import (
	"fmt"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// BenchmarkCopy measures a copy of 50,000 keys, for docs/design/go.md.
func BenchmarkCopy(b *testing.B) {
	keys := make([]string, 50_000)
	for i := range keys {
		keys[i] = fmt.Sprintf("/services/web/%06d", i)
	}
	revision := int64(1)
	// A step that is prime to the number of keys visits them all, far apart.
	keyAt := func(turn int64) string { return keys[turn*7919%int64(len(keys))] }
	putOf := func(key string) Update {
		return Put{&mvccpb.KeyValue{Key: []byte(key), Value: []byte("10.0.0.7:80"), ModRevision: revision}}
	}

	batches, applied := make(chan []Update), make(chan struct{})
	defer close(batches)
	c := NewCopy(func(yield func(Update, error) bool) {
		for batch := range batches {
			for _, update := range batch {
				yield(update, nil)
			}
			applied <- struct{}{}
		}
	})
	commit := func(updates ...Update) {
		batches <- append(updates, Synced{Revision: revision})
		<-applied
		revision++
	}
	list := func() {
		updates := []Update{Reset{}}
		for _, key := range keys {
			updates = append(updates, putOf(key))
		}
		commit(updates...)
	}
	list()

	measure := func(name string, step func()) {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				step()
			}
		})
	}
	measure("list", list)
	measure("change", func() { commit(putOf(keyAt(revision))) })
	measure("change and All", func() {
		commit(putOf(keyAt(revision)))
		for range c.All() {
		}
	})
	measure("Get", func() {
		revision++
		c.Get(keyAt(revision))
	})
}
