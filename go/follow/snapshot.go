package follow

import (
	"iter"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A Snapshot has the keys of a copy at one revision, and never changes. Use it to
// read several keys that belong together. Taking one copies nothing, and keeping
// one doesn't hold up the copy.
//
// The zero Snapshot is empty.
type Snapshot[V any] struct {
	revision int64
	// good has the last good value of each key that has had one.
	good *tree[*decoded[V]]
	// invalid has the keys whose present value can't be decoded.
	invalid *tree[*DecodeError]
}

// A decoded is a value with the pair that it was made from.
type decoded[V any] struct {
	value V
	pair  *mvccpb.KeyValue
}

// Revision returns the revision of the keys. It is 0 until they have first been
// listed.
func (s Snapshot[V]) Revision() int64 { return s.revision }

// Len returns the number of keys that have a value.
func (s Snapshot[V]) Len() int { return s.good.len() }

// Get returns the value of a key, and whether it has one. The key is the whole
// key, with the prefix.
func (s Snapshot[V]) Get(key string) (value V, ok bool) {
	if found := s.good.get(key); found != nil {
		return found.value, true
	}
	return value, false
}

// All iterates over the keys and their values, in the order of the keys.
func (s Snapshot[V]) All() iter.Seq2[string, V] { return s.Range("", "") }

// Prefix is like [Snapshot.All], but only for the keys that begin with prefix.
func (s Snapshot[V]) Prefix(prefix string) iter.Seq2[string, V] {
	return s.Range(prefix, clientv3.GetPrefixRangeEnd(prefix))
}

// Range is like [Snapshot.All], but only for the keys from start up to, but not
// including, end. If end is empty, the range has no upper bound.
func (s Snapshot[V]) Range(start, end string) iter.Seq2[string, V] {
	isBounded := end > noBound
	return func(yield func(string, V) bool) {
		for key, found := range s.good.from(start) {
			if isBounded && key >= end || !yield(key, found.value) {
				return
			}
		}
	}
}

// Invalid returns an error for each key whose value can't be decoded, in the order
// of the keys. These keys exist in the store, even those that the snapshot lacks
// because they have never had a good value.
func (s Snapshot[V]) Invalid() []*DecodeError {
	var all []*DecodeError
	for _, err := range s.invalid.from("") {
		all = append(all, err)
	}
	return all
}
