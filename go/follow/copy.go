package follow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A CopyOf has the keys of a range in memory, with values of type V, and keeps them
// up to date. It moves from one revision to another atomically, so it never shows
// half of a transaction or of a list.
//
// During an outage, and after it has ended, a copy keeps its last keys. Use
// [CopyOf.Status] to find out whether they are current.
//
// A copy is safe for concurrent use. Its values are shared, so don't modify them.
type CopyOf[V any] struct {
	// Only the copy's goroutine replaces the state.
	state atomic.Pointer[state[V]]
}

// A Copy is a copy whose values are the pairs themselves. It has the methods of
// [CopyOf].
type Copy = CopyOf[*mvccpb.KeyValue]

// A state is all that the readers of a copy see at one time. It never changes.
type state[V any] struct {
	keys   Snapshot[V]
	status Status
	// isComplete is true once the keys have been listed.
	isComplete bool
	// nudges is that of the last Synced.
	nudges nudges
	// replaced is closed when the next state is there, and changed when one is there
	// that differs in more than its revision.
	replaced, changed chan struct{}
}

// NewCopy returns a copy that applies the updates of [Prefix], [Key] or [Range]
// in a goroutine of its own. To end it, cancel the context of the updates. A copy
// needs all keys, so the updates must not use [Resume]. Unless they use
// [AcceptReplacedCluster], the copy ends if its cluster is restored from a backup.
//
// The copy is empty at first. Call [CopyOf.Wait] before you read it.
func NewCopy(updates iter.Seq2[Update, error]) *Copy {
	return NewCopyOf(updates, func(pair *mvccpb.KeyValue) (*mvccpb.KeyValue, error) { return pair, nil })
}

// NewCopyOf is like [NewCopy], but keeps the values that decode makes of the pairs.
// That function runs once for each new pair, in the copy's goroutine. It should not
// block, and must not modify the pair.
//
// If decode returns an error or panics, the key keeps its last good value, so that
// a typo doesn't look like a delete. The error is logged, and [CopyOf.Invalid] has
// it until the key is corrected or deleted. A key that has never had a good value
// in this copy is missing from it.
func NewCopyOf[V any](updates iter.Seq2[Update, error], decode func(*mvccpb.KeyValue) (V, error)) *CopyOf[V] {
	c := new(CopyOf[V])
	c.state.Store(&state[V]{
		status:   Status{StaleSince: time.Now()},
		replaced: make(chan struct{}),
		changed:  make(chan struct{}),
	})

	go func() {
		err := c.apply(updates, &draft[V]{decode: decode})
		if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
			err = withFault(err, c.Status())
		}
		c.setStale(time.Now(), err, true)
	}()
	return c
}

// Snapshot returns the keys that the copy has now.
func (c *CopyOf[V]) Snapshot() Snapshot[V] { return c.state.Load().keys }

// Get returns the value of a key, and whether the copy has one. The key is the
// whole key, with the prefix.
func (c *CopyOf[V]) Get(key string) (V, bool) { return c.Snapshot().Get(key) }

// All iterates over the keys and their values, in the order of the keys. A loop
// sees the revision at which it began, and doesn't hold up the copy.
func (c *CopyOf[V]) All() iter.Seq2[string, V] {
	return func(yield func(string, V) bool) { c.Snapshot().All()(yield) }
}

// Invalid returns an error for each key whose value can't be decoded, as
// [Snapshot.Invalid] does.
func (c *CopyOf[V]) Invalid() []*DecodeError { return c.Snapshot().Invalid() }

// Status returns whether the copy is up to date, for example for a health check.
func (c *CopyOf[V]) Status() Status { return c.state.Load().status }

// Changed returns a channel that is closed when the keys next change, or when
// the status does in more than its revision. Get the channel before you read the
// copy, so that you miss no change. To learn which keys have changed, use
// [CopyOf.Subscribe].
func (c *CopyOf[V]) Changed() <-chan struct{} { return c.state.Load().changed }

// apply applies updates until they end, and returns why they have ended.
func (c *CopyOf[V]) apply(updates iter.Seq2[Update, error], d *draft[V]) error {
	hasAllKeys := false
	for update, err := range updates {
		if err != nil {
			return err
		}
		switch update := update.(type) {
		case Put:
			d.put(update.KeyValue)
		case Delete:
			d.delete(string(update.Key))
		case Reset:
			d.reset(c.Snapshot())
			hasAllKeys = true
		case Gap:
			c.setStale(time.Now(), c.Status().Err, false)
		case Interrupted:
			c.setStale(update.Since, update.Cause, false)
		case Synced:
			if !hasAllKeys {
				return errors.New("follow: a copy needs all keys, so its updates must not use Resume")
			}
			c.commit(d.finish(update.Revision), update)
		}
	}
	return errors.New("follow: the updates of the copy have ended")
}

// commit moves the copy to the keys of a Synced.
func (c *CopyOf[V]) commit(keys Snapshot[V], synced Synced) {
	old := c.state.Load()
	for key := range keys.invalid.differingKeys(old.keys.invalid) {
		if err := keys.invalid.get(key); err != nil {
			cmp.Or(synced.logger, slog.Default()).Warn("follow: ignoring a value", "error", err)
		}
	}

	c.publish(state[V]{keys: keys, status: Status{Revision: keys.revision}, isComplete: true, nudges: synced.nudges})
}

func (c *CopyOf[V]) setStale(since time.Time, err error, ended bool) {
	next := *c.state.Load()
	next.status.StaleSince = cmp.Or(next.status.StaleSince, since)
	next.status.Err, next.status.Ended = err, ended
	c.publish(next)
}

// publish replaces the state, and wakes those who wait for that.
func (c *CopyOf[V]) publish(next state[V]) {
	old := c.state.Load()
	next.replaced, next.changed = make(chan struct{}), old.changed
	hasSameKeys := next.keys.good == old.keys.good && next.keys.invalid == old.keys.invalid
	if !hasSameKeys || !old.status.InStep() || !next.status.InStep() {
		next.changed = make(chan struct{})
		defer close(old.changed)
	}

	c.state.Store(&next)
	close(old.replaced)
}

// withFault adds a copy's last fault to the error of a context, which doesn't say
// why the copy wasn't in step.
func withFault(err error, status Status) error {
	if status.Err == nil {
		return err
	}
	return fmt.Errorf("%w: %w", err, status.Err)
}
