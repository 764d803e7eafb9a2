package follow

import (
	"bytes"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A DecodeError says that the function passed to [NewCopyOf] has returned an error
// for a pair, or has panicked.
type DecodeError struct {
	Pair *mvccpb.KeyValue
	Err  error
}

func (e *DecodeError) Error() string {
	return fmt.Sprintf("can't decode %q of revision %d: %v", e.Pair.Key, e.Pair.ModRevision, e.Err)
}

func (e *DecodeError) Unwrap() error { return e.Err }

// A draft collects the updates up to the next Synced, which no reader may see yet.
type draft[V any] struct {
	decode func(*mvccpb.KeyValue) (V, error)
	next   Snapshot[V]
	// beforeReset has, during a reset, the keys that the copy had before it.
	beforeReset *Snapshot[V]
}

// reset empties the draft. The keys that are put again keep what they had before.
func (d *draft[V]) reset(before Snapshot[V]) {
	d.next, d.beforeReset = Snapshot[V]{}, &before
}

func (d *draft[V]) put(pair *mvccpb.KeyValue) {
	key, known := string(pair.Key), &d.next
	if d.beforeReset != nil {
		known = d.beforeReset
	}
	good, invalid := known.good.get(key), known.invalid.get(key)

	// Lists and gaps repeat pairs, which must not look like changes.
	switch {
	case good != nil && isSamePair(good.pair, pair):
		invalid = nil
	case invalid != nil && isSamePair(invalid.Pair, pair):
	default:
		if value, err := d.decodeSafely(pair); err != nil {
			invalid = &DecodeError{Pair: pair, Err: err}
		} else {
			good, invalid = &decoded[V]{value, pair}, nil
		}
	}

	if good != nil {
		d.next.good = d.next.good.with(key, good)
	}
	if invalid != nil {
		d.next.invalid = d.next.invalid.with(key, invalid)
	} else {
		d.next.invalid = d.next.invalid.without(key)
	}
}

func (d *draft[V]) delete(key string) {
	d.next.good, d.next.invalid = d.next.good.without(key), d.next.invalid.without(key)
}

// finish returns the keys as those of a revision. The draft goes on from there.
func (d *draft[V]) finish(revision int64) Snapshot[V] {
	d.next.revision, d.beforeReset = revision, nil
	return d.next
}

// decodeSafely turns a panic into an error. Otherwise one bad value would crash
// all programs that follow it, and again at each start.
func (d *draft[V]) decodeSafely(pair *mvccpb.KeyValue) (value V, err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic: %v", cause)
		}
	}()
	return d.decode(pair)
}

// isSamePair compares all but the keys. Revisions alone aren't enough, since a store
// that has gone back in time uses them again.
func isSamePair(a, b *mvccpb.KeyValue) bool {
	return a.ModRevision == b.ModRevision && a.CreateRevision == b.CreateRevision &&
		a.Version == b.Version && a.Lease == b.Lease && bytes.Equal(a.Value, b.Value)
}
